// .ci/run uses this from the repository's root, so the paths are relative to that.
import js from "@eslint/js";
import globals from "globals";

export default [
  js.configs.recommended,
  { rules: { eqeqeq: "error", "no-var": "error", "prefer-const": "error", "max-len": ["error", 120] } },
  // Playwright runs some of the tests' functions in the page.
  { files: ["cluster-tests/browser/*.js"], languageOptions: { globals: { ...globals.node, ...globals.browser } } },
  { files: ["node/console/assets/*.js"], languageOptions: { sourceType: "script", globals: globals.browser } },
];
