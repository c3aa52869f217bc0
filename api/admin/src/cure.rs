//! What to do about a problem. A cure ends with at most one command, which runs as printed.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cure {
    advice: String,
    command: Option<Command>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Command {
    /// The arguments of `csnap`, without the options that choose the cluster and the pool.
    Csnap(String),
    Other(String),
}

impl Cure {
    /// `advice` leads up to the command, as in "start it, or run".
    pub fn csnap(advice: impl Into<String>, arguments: impl Into<String>) -> Self {
        Self { advice: advice.into(), command: Some(Command::Csnap(arguments.into())) }
    }

    /// The same for another program.
    pub fn program(advice: impl Into<String>, line: impl Into<String>) -> Self {
        Self { advice: advice.into(), command: Some(Command::Other(line.into())) }
    }

    /// A cure that a server has sent. The protocol has only its text.
    pub fn of_server(text: &str) -> Self {
        text.rsplit_once(" csnap ")
            .map_or_else(|| text.into(), |(advice, arguments)| Self::csnap(advice, arguments))
    }

    pub fn has_command_of(&self, other: &Self) -> bool {
        self.command.is_some() && self.command == other.command
    }

    /// The whole text, and the command alone. `csnap` is how a command for this pool begins.
    pub fn render(&self, csnap: &str) -> (String, Option<String>) {
        let command = self.command.as_ref().map(|command| match command {
            Command::Csnap(arguments) => format!("{csnap} {arguments}"),
            Command::Other(line) => line.clone(),
        });
        (
            command.as_ref().map_or_else(|| self.advice.clone(), |line| format!("{} {line}", self.advice)),
            command,
        )
    }
}

impl From<String> for Cure {
    fn from(advice: String) -> Self {
        Self { advice, command: None }
    }
}

impl From<&str> for Cure {
    fn from(advice: &str) -> Self {
        advice.to_owned().into()
    }
}
