use std::{
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use serde_json::Value;

use super::{Tool, find};

/// Headless Chromium, driven by the Playwright scripts in `cluster-tests/browser`.
pub struct Browser {
    node: Tool,
    chromium: Tool,
    scripts: PathBuf,
}

impl Browser {
    /// Returns `None` if Chromium, Node.js or Playwright is not installed.
    pub fn find() -> Option<Self> {
        let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("browser");
        let has_playwright = scripts.join("node_modules/playwright-core").is_dir();
        // The shell has the same engine, and spends no time on a user interface.
        let chromium = find("chromium-headless-shell").or_else(|| find("chromium"))?;
        has_playwright.then_some(Self { node: find("node")?, chromium, scripts })
    }

    /// Runs `script` with `input`. The script asks for everything that a browser cannot do, such as killing a node, by
    /// printing a JSON array on one line. It then reads the result of `answer` from its standard input.
    ///
    /// # Panics
    /// If the script fails. It prints the reason to the standard error of this process.
    #[track_caller]
    pub fn run(&self, script: &str, input: &Value, mut answer: impl FnMut(&[Value]) -> Value) {
        let mut command = Command::new(&self.node.0);
        command.arg(self.scripts.join(script)).env("CHROMIUM", &self.chromium.0).env("INPUT", input.to_string());
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("Node.js starts");
        // If `answer` panics, the script sees the end of its input, closes the browser and exits.
        let mut answers = child.stdin.take().expect("a pipe");
        for line in BufReader::new(child.stdout.take().expect("a pipe")).lines().map_while(Result::ok) {
            let request: Vec<Value> = serde_json::from_str(&line).unwrap_or_else(|error| panic!("{line}: {error}"));
            let _ = writeln!(answers, "{}", answer(&request));
        }
        let status = child.wait().expect("a child of ours");
        assert!(status.success(), "{script}: {status}");
    }
}
