//! `leasehold observe`: prints the leaders of an election.

use serde::Serialize;

use crate::common::Common;
use crate::exit::{Exit, Failure, UNAVAILABLE};
use crate::output::{Show, format_duration, say};
use crate::signals;

/// Print the leader of an election, and each change, until stopped
///
/// Text: token, holder and note, separated by tabs; "-" in each column while there is no leader.
/// JSON: token, holder, note; null while there is no leader.
///
/// After each --timeout without contact, a warning goes to stderr. After the outage, the current
/// leader is printed again.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold observe services/api
  address=$(leasehold observe services/api --first | cut -f3)")]
pub(crate) struct ObserveArgs {
    /// Name of the election
    name: String,
    /// Wait until there is a leader, print it, and exit; exit with 69 if there is none within
    /// --timeout
    #[arg(long)]
    first: bool,
}

#[derive(Debug, Default, Serialize)]
struct LeaderLine {
    token: Option<u64>,
    holder: Option<String>,
    note: Option<String>,
}

impl Show for LeaderLine {
    fn text(&self) -> String {
        let token = self.token.map(|token| token.to_string());
        [&token, &self.holder, &self.note].map(|cell| cell.as_deref().unwrap_or("-")).join("\t")
    }
}

pub(crate) async fn run(common: &Common, args: &ObserveArgs) -> Result<Exit, Failure> {
    let mut stop = signals::catch_termination()?;
    let mut observer = common.client()?.observe(&args.name);
    let deadline = tokio::time::Instant::now() + common.timeout;
    let mut has_followed = false;
    loop {
        let leader = tokio::select! {
            leader = observer.next() => match leader {
                Err(error) if has_followed && error.is_outage() => {
                    say(&format!("leasehold: the last line may be out of date: {error}"));
                    continue;
                }
                leader => leader?,
            },
            () = tokio::time::sleep_until(deadline), if args.first => {
                let (name, timeout) = (&args.name, format_duration(common.timeout));
                let why = format!(
                    "no leader of {name} was seen within {timeout}; start a candidate, or raise \
                     --timeout if `leasehold status` is slow"
                );
                return Err(Failure::new(UNAVAILABLE, "NOT_ELECTED", why));
            }
            signal = stop.next() => return Ok(match args.first {
                true => Exit::signalled(signal.as_raw()),
                false => Exit::Done,
            }),
        };
        has_followed = true;
        let line = leader.map(|leader| LeaderLine {
            token: Some(leader.token.get()),
            holder: Some(leader.holder.to_string()),
            note: Some(leader.note.to_string()),
        });
        match (line, args.first) {
            (line, false) => common.output.show(&line.unwrap_or_default())?,
            (Some(line), true) => return common.output.show(&line).map(|()| Exit::Done),
            (None, true) => {}
        }
    }
}
