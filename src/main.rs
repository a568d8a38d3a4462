//! Entry point of the `tidegate` binary. The command line is implemented in `tidegate-cli`.

use std::process::ExitCode;

fn main() -> ExitCode {
    tidegate_cli::main()
}
