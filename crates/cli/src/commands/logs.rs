//! `stack logs`.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use stack_api::bodies::LogQuery;
use stack_api::views::{LogLine, TaskView};
use stack_api::{Client, LogBlock, routes};
use stack_model::{DesiredState, TaskId};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::arguments::LogsArguments;
use crate::commands::list::task_name;
use crate::commands::log_merge::{Sink, merge};
use crate::commands::log_printer::{Printer, TaskLabels};
use crate::commands::names::{NameResolver, NameTarget};
use crate::failure::{ExitCode, Failure, chain};
use crate::output;
use crate::request::{QUICK, Session};

/// How often follow mode polls for new tasks.
const TASK_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of blocks read ahead per task before backpressure applies.
const READ_AHEAD_BLOCKS: usize = 4;

pub async fn run(session: &Session, arguments: LogsArguments) -> Result<ExitCode, Failure> {
    let client = session.reader()?;
    let meant = NameResolver::of(&client).await?.find(&arguments.name)?;
    let since = arguments.since.map(|span| {
        let span = u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        output::now().0.saturating_sub(span)
    });
    let query = LogQuery { follow: arguments.follow, tail: arguments.tail, since, until: None };
    let printer = Printer::new(&arguments, io::stdout());
    let shown = if arguments.follow {
        follow(&client, &meant, &query, printer).await
    } else {
        show(&client, &tasks_of(&client, &meant).await?, &query, printer).await
    };
    finish(shown).map(|()| ExitCode::Done)
}

/// Prints the whole output of some tasks. The lines of a single task get no prefix.
pub async fn print_tasks(client: &Client, tasks: &[TaskView]) -> Result<(), Failure> {
    let (name, no_prefix, format) = (String::new(), tasks.len() == 1, output::Format::Table);
    let arguments =
        LogsArguments { name, follow: false, tail: None, since: None, timestamps: false, no_prefix, format };
    finish(show(client, tasks, &LogQuery::default(), Printer::new(&arguments, io::stdout())).await)
}

fn finish(shown: Result<(), Stopped>) -> Result<(), Failure> {
    match shown {
        // The reader closed the pipe (`| head`).
        Err(Stopped::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        Err(Stopped::Output(error)) => Err(Failure::new(ExitCode::Failed, format!("cannot print the output: {error}"))),
        Err(Stopped::Failure(failure)) => Err(failure),
        Ok(()) => Ok(()),
    }
}

/// Why log output stopped.
enum Stopped {
    Output(io::Error),
    Failure(Failure),
}

impl From<io::Error> for Stopped {
    fn from(error: io::Error) -> Self {
        Self::Output(error)
    }
}

impl From<Failure> for Stopped {
    fn from(failure: Failure) -> Self {
        Self::Failure(failure)
    }
}

async fn tasks_of(client: &Client, meant: &NameTarget) -> Result<Vec<TaskView>, Failure> {
    let mut tasks: Vec<TaskView> = client.call(routes::TASKS, &[], Some(&meant.query()), None::<&()>, QUICK).await?;
    tasks.retain(|task| meant.has(task));
    Ok(tasks)
}

struct Shown<W> {
    speakers: Vec<Arc<TaskLabels>>,
    printer: Printer<W>,
}

impl<W: io::Write> Sink for Shown<W> {
    fn line(&mut self, of: usize, line: LogLine<'_>) -> io::Result<()> {
        let speaker = self.speakers.get(of).cloned().unwrap_or_default();
        self.printer.print(&speaker, line)
    }

    fn pause(&mut self) -> io::Result<()> {
        self.printer.flush()
    }
}

async fn show(
    client: &Client,
    tasks: &[TaskView],
    query: &LogQuery,
    printer: Printer<impl io::Write>,
) -> Result<(), Stopped> {
    let (removed, tasks): (Vec<_>, Vec<_>) = tasks.iter().cloned().partition(is_on_removed_host);
    let note = removed_hosts_note(removed.len());
    if let Some(note) = note.as_ref().filter(|_| tasks.is_empty()) {
        return Err(Failure::new(ExitCode::Failed, note).into());
    }
    let mut readers = Vec::new();
    let mut receivers = Vec::new();
    for task in &tasks {
        let (sender, receiver) = mpsc::channel(READ_AHEAD_BLOCKS);
        let (client, id, query) = (client.clone(), task.id, query.clone());
        readers.push(stack_spawn::spawn(async move { send_blocks(&client, id, &query, &sender).await }));
        receivers.push(receiver);
    }
    let mut shown = Shown { speakers: tasks.iter().map(TaskLabels::of).collect(), printer };
    merge(receivers, &mut shown).await?;
    shown.printer.finish()?;
    let mut missing = 0;
    for (task, reader) in tasks.iter().zip(readers) {
        let read = reader.await.map_err(|error| Failure::new(ExitCode::Failed, error.to_string()))?;
        if let Err(failure) = read {
            missing += 1;
            output::progress(&format!("{} on {}: {}", task_name(task), task.node_name, failure.message));
        }
    }
    note.iter().for_each(|note| output::progress(note));
    if missing > 0 && missing == tasks.len() {
        return Err(Failure::new(ExitCode::Failed, "no host could be reached").into());
    }
    Ok(())
}

/// Such a host has no name any more.
fn is_on_removed_host(task: &TaskView) -> bool {
    task.node_name == task.node.to_string()
}

fn removed_hosts_note(tasks: usize) -> Option<String> {
    match tasks {
        0 => None,
        1 => Some("the output of 1 task is not available: its host was removed from the cluster".to_owned()),
        _ => Some(format!("the output of {tasks} tasks is not available: their hosts were removed from the cluster")),
    }
}

async fn send_blocks(
    client: &Client,
    task: TaskId,
    query: &LogQuery,
    to: &mpsc::Sender<LogBlock>,
) -> Result<(), Failure> {
    let mut blocks = client.task_log(task, query).await?;
    while let Some(block) = blocks.next().await? {
        if to.send(block).await.is_err() {
            break;
        }
    }
    Ok(())
}

/// Reads the existing log lines of one task.
pub async fn read_lines(client: &Client, task: &TaskView, query: &LogQuery) -> Result<Vec<LogLine<'static>>, Failure> {
    let mut lines = Vec::new();
    let mut blocks = client.task_log(task.id, query).await?;
    while let Some(block) = blocks.next().await? {
        lines.extend(block.iter().map(LogLine::into_owned));
    }
    Ok(lines)
}

/// The state of a followed task.
struct Followed {
    query: LogQuery,
    place: Position,
    reader: Reader,
}

/// Whether a task's output is being read.
enum Reader {
    /// Not started yet.
    None,
    Reads,
    /// The stream has ended.
    Left,
}

async fn follow(
    client: &Client,
    meant: &NameTarget,
    query: &LogQuery,
    mut printer: Printer<impl io::Write>,
) -> Result<(), Stopped> {
    let (sender, mut blocks) = mpsc::channel::<(Arc<TaskLabels>, LogBlock)>(READ_AHEAD_BLOCKS);
    let mut followed: BTreeMap<TaskId, Followed> = BTreeMap::new();
    let mut followers = JoinSet::new();
    let mut look = tokio::time::interval(TASK_POLL_INTERVAL);
    look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut first = true;
    loop {
        tokio::select! {
            Some((speaker, lines)) = blocks.recv() => {
                for line in lines.iter() {
                    printer.print(&speaker, line)?;
                }
                if blocks.is_empty() {
                    printer.flush()?;
                }
            }
            Some(left) = followers.join_next() => {
                if let Ok((id, place)) = left
                    && let Some(known) = followed.get_mut(&id)
                {
                    known.place = place;
                    known.reader = Reader::Left;
                }
            }
            _ = look.tick() => {
                let tasks = match tasks_of(client, meant).await {
                    Ok(tasks) => tasks,
                    Err(failure) if first || failure.is_denied => return Err(failure.into()),
                    Err(failure) if failure.code == ExitCode::NotFound => Vec::new(),
                    // A leader election is in progress; keep following the known tasks.
                    Err(_) => continue,
                };
                if !first && tasks.is_empty() && followers.is_empty() && is_gone(client, meant).await {
                    while let Ok((speaker, lines)) = blocks.try_recv() {
                        for line in lines.iter() {
                            printer.print(&speaker, line)?;
                        }
                    }
                    return Ok(printer.finish()?);
                }
                for task in tasks {
                    let known = followed.entry(task.id).or_insert_with(|| {
                        // A task that appears later is shown from its first line.
                        let tail = if first { query.tail } else { None };
                        Followed { query: LogQuery { tail, ..query.clone() }, place: Position::default(), reader: Reader::None }
                    });
                    // A task that has not finished can produce more output after its log stream ends, because its
                    // container may not exist yet or may be recreated.
                    match known.reader {
                        Reader::None => {}
                        Reader::Left if may_log_more(&task) => {}
                        Reader::Left | Reader::Reads => continue,
                    }
                    known.reader = Reader::Reads;
                    let (query, place) = (known.query.clone(), std::mem::take(&mut known.place));
                    let (client, sender) = (client.clone(), sender.clone());
                    followers.spawn(async move {
                        let place = follow_task(&client, &task, query, place, &sender).await;
                        (task.id, place)
                    });
                }
                first = false;
            }
            _ = tokio::signal::ctrl_c() => return Ok(printer.finish()?),
        }
    }
}

fn may_log_more(task: &TaskView) -> bool {
    task.desired == DesiredState::Running && !task.phase.is_terminal()
}

/// Whether output has ended permanently: the stack was removed, or the task no longer exists.
async fn is_gone(client: &Client, meant: &NameTarget) -> bool {
    if let NameTarget::Task(..) = meant {
        return tasks_of(client, meant).await.is_ok_and(|tasks| tasks.is_empty());
    }
    let found = client.invoke::<serde::de::IgnoredAny>(routes::STACK, &[meant.stack().as_str()], QUICK).await;
    found.map_err(Failure::from).is_err_and(|failure| failure.code == ExitCode::NotFound)
}

/// The resume position in a task's log, so a reconnect neither repeats nor skips lines. Lines that were read in one
/// batch share a timestamp.
#[derive(Debug, Default)]
struct Position {
    /// Timestamp of the last printed line, in nanoseconds since the Unix epoch.
    last_time: u64,
    /// Number of printed lines with that timestamp.
    shown: usize,
    /// Number of already printed lines still to skip after a reconnect. `None` once all duplicates have been skipped.
    again: Option<usize>,
}

impl Position {
    /// Records a reconnect. The new stream restarts at the last line's millisecond.
    fn reconnected(&mut self) {
        self.again = (self.last_time > 0).then_some(self.shown);
    }

    /// Whether the line has not been printed yet.
    fn is_new(&mut self, time: u64) -> bool {
        match self.again {
            Some(_) if time < self.last_time => return false,
            Some(left) if time == self.last_time && left > 0 => {
                self.again = Some(left - 1);
                return false;
            }
            _ => self.again = None,
        }
        self.shown = if time == self.last_time { self.shown + 1 } else { 1 };
        self.last_time = time;
        true
    }
}

/// Follows one task to the end of its output, reconnecting without gaps or duplicates.
async fn follow_task(
    client: &Client,
    task: &TaskView,
    mut query: LogQuery,
    mut place: Position,
    sender: &mpsc::Sender<(Arc<TaskLabels>, LogBlock)>,
) -> Position {
    let speaker = TaskLabels::of(task);
    loop {
        if place.last_time > 0 {
            query.since = Some(place.last_time / 1_000_000);
            query.tail = None;
        }
        place.reconnected();
        let read = async {
            let mut blocks = client.task_log(task.id, &query).await?;
            while let Some(mut block) = blocks.next().await? {
                block.retain(|line| place.is_new(line.time_nanoseconds));
                if !block.is_empty() && sender.send((Arc::clone(&speaker), block)).await.is_err() {
                    break;
                }
            }
            Ok::<(), Failure>(())
        };
        match read.await {
            Ok(()) => return place,
            Err(failure) if failure.code == ExitCode::NotFound => return place,
            Err(failure) => tracing::debug!("{}", chain(&failure)),
        }
        tokio::time::sleep(TASK_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(place: &mut Position, times: &[u64]) -> Vec<u64> {
        times.iter().copied().filter(|&time| place.is_new(time)).collect()
    }

    #[tokio::test]
    async fn tasks_of_removed_hosts_get_one_message_and_no_request() {
        let mut task = crate::progress::tests::job(0, 0, 0, None).tasks.remove(0);
        task.node_name = task.node.to_string();
        let client = Client::new(stack_api::Endpoint::Socket("/nowhere/stack.sock".into()), None).unwrap();
        let failure = print_tasks(&client, &[task.clone(), task]).await.unwrap_err();
        assert_eq!(
            failure.message,
            "the output of 2 tasks is not available: their hosts were removed from the cluster"
        );
    }

    #[test]
    fn lines_with_the_same_timestamp_are_all_shown() {
        let mut place = Position::default();
        place.reconnected();
        assert_eq!(shown(&mut place, &[5, 5, 5, 6]), [5, 5, 5, 6]);
    }

    #[test]
    fn a_reconnect_skips_exactly_the_lines_already_shown() {
        let mut place = Position::default();
        place.reconnected();
        assert_eq!(shown(&mut place, &[3, 5, 5]), [3, 5, 5]);
        place.reconnected();
        assert_eq!(shown(&mut place, &[3, 5, 5, 5, 7]), [5, 7]);
        place.reconnected();
        place.reconnected();
        assert_eq!(shown(&mut place, &[7, 7]), [7]);
        place.reconnected();
        assert_eq!(shown(&mut place, &[7, 7, 8]), [8]);
    }

    #[test]
    fn a_backward_clock_step_hides_no_lines_while_connected() {
        let mut place = Position::default();
        place.reconnected();
        assert_eq!(shown(&mut place, &[9, 4, 4, 10]), [9, 4, 4, 10]);
    }
}
