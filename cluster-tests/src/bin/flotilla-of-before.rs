//! A stand-in for an older release, from which upgrade tests start. It is the current program, limited to an older
//! level of the replicated state. It refuses to open a state of a higher level, and halts at an operation of a higher
//! level.

fn main() -> std::process::ExitCode {
    flotilla::main_with_max_level(5)
}
