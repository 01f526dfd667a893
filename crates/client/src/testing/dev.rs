//! The process of `leasehold dev --control`, and the exchange of commands with it.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use crate::sql::json::{Quoted, parse_strings};

/// The servers run until this value is dropped, or this process dies.
#[derive(Debug)]
pub(super) struct Dev {
    process: Child,
    replies: BufReader<ChildStdout>,
}

impl Dev {
    /// Starts the process. Its first reply has the addresses.
    pub(super) fn spawn() -> Result<Self, String> {
        let binary = std::env::var_os("LEASEHOLD_BINARY").filter(|it| !it.is_empty());
        let mut command = Command::new(binary.unwrap_or_else(|| "leasehold".into()));
        remove_variables(&mut command);
        command.args(["dev", "--control"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().map_err(|error| {
            format!(
                "{:?} cannot be run: {error}; install leasehold in the PATH, or set \
                 LEASEHOLD_BINARY to its absolute path",
                command.get_program()
            )
        })?;
        let replies = BufReader::new(process.stdout.take().expect("it is piped"));
        Ok(Self { process, replies })
    }

    /// Sends a command, and returns the values of its reply.
    pub(super) fn call<const N: usize>(&mut self, command: &[&str]) -> Result<[String; N], String> {
        let words = Vec::from_iter(command.iter().map(|word| Quoted(word).to_string()));
        let input = self.process.stdin.as_mut().expect("it is piped");
        writeln!(input, "[{}]", words.join(",")).map_err(|error| error.to_string())?;
        self.read_reply()
    }

    pub(super) fn read_reply<const N: usize>(&mut self) -> Result<[String; N], String> {
        let mut line = String::new();
        if self.replies.read_line(&mut line).map_err(|error| error.to_string())? == 0 {
            return Err("`leasehold dev --control` has exited; see its stderr, and check that \
                        leasehold is not older than this library"
                .to_owned());
        }
        match parse_strings(&line).as_deref() {
            Some([status, values @ ..]) if status == "ok" && values.len() >= N => {
                Ok(std::array::from_fn(|index| values[index].clone()))
            }
            Some([_, message]) => Err(message.clone()),
            _ => Err(format!("`leasehold dev --control` has replied {line:?}")),
        }
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        // `wait` closes the child's stdin. It fails only if the child has already been reaped.
        let _ = self.process.wait();
    }
}

pub(super) fn remove_variables(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"LEASEHOLD_") && name != "LEASEHOLD_BINARY" {
            command.env_remove(name);
        }
    }
}
