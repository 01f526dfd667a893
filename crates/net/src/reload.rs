//! Hot reloading of files.

use std::error::Error;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;
use std::{fs, io, thread};

use leasehold_types::with_causes;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::per_process::PerProcess;

/// How often the files are read.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Replaces a path that may be a secret.
pub(crate) const HIDDEN_PATH: &str =
    "the file (its name is hidden, because it may be the secret itself)";

/// Asks the thread to read the files now. The thread drops the sender when it has finished.
type ReloadRequest = oneshot::Sender<!>;

/// The state of one [`Reloadable`]. Its thread owns it.
struct Status {
    first_file: String,
    /// Why the latest reload failed or was postponed.
    error: Mutex<Option<String>>,
}

static STATUSES: PerProcess<Mutex<Vec<Weak<Status>>>> = PerProcess::new();

/// The first file of each [`Reloadable`] in this process, with the error if its latest reload failed
/// or was postponed. A file is listed once.
pub fn reloaded_files() -> Vec<(String, Option<String>)> {
    let all = Vec::from_iter(STATUSES.get().lock().iter().filter_map(Weak::upgrade));
    let mut files =
        Vec::from_iter(all.iter().map(|it| (it.first_file.clone(), it.error.lock().clone())));
    files.sort_by_key(|(file, error)| (file.clone(), error.is_none()));
    files.dedup_by_key(|(file, _)| file.clone());
    files
}

/// A value parsed from files. A background thread polls the files every second. If they changed, it
/// replaces the value. If the new files are not valid, it logs an error and keeps the old value.
///
/// The thread is dedicated, so that a hung disk cannot block any task.
pub struct Reloadable<T> {
    newest: watch::Receiver<Arc<T>>,
    /// `None` for a value without files.
    requests: Option<mpsc::Sender<ReloadRequest>>,
}

/// An error while reading or parsing files.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LoadError {
    /// A file cannot be read.
    #[error("{} cannot be read", .path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The content is not valid.
    #[error("{} cannot be used", .path.display())]
    Invalid {
        /// The invalid file, or the first one if the files do not fit together.
        path: PathBuf,
        /// The parse error.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The reload thread could not be spawned.
    #[error("the thread that reloads changed files cannot be started")]
    Thread(#[from] io::Error),
}

impl<T: Send + Sync + 'static> Reloadable<T> {
    /// Reads the files, and parses them with `read`. Its error is reported for the first file,
    /// unless it is a [`LoadError`].
    pub fn load<E>(
        files: Vec<PathBuf>,
        read: impl Fn(&[Vec<u8>]) -> Result<T, E> + Send + 'static,
    ) -> Result<Self, LoadError>
    where
        E: Into<Box<dyn Error + Send + Sync>>,
    {
        Self::load_guarded(files, read, |_, _| Ok(()))
    }

    /// Like [`Self::load`], but postpones a reload while `guard` rejects it. `guard` receives the
    /// current and the new contents, and is called again every second.
    pub fn load_guarded<E: Into<Box<dyn Error + Send + Sync>>>(
        files: Vec<PathBuf>,
        read: impl Fn(&[Vec<u8>]) -> Result<T, E> + Send + 'static,
        guard: impl Fn(&[Vec<u8>], &[Vec<u8>]) -> Result<(), String> + Send + 'static,
    ) -> Result<Self, LoadError> {
        let make = move |files: &[PathBuf], contents: &[Vec<u8>]| {
            let path = files.first().cloned().unwrap_or_default();
            read(contents).map_err(|why| match why.into().downcast() {
                Ok(with_path) => *with_path,
                Err(source) => LoadError::Invalid { path, source },
            })
        };
        let contents = contents_of(&files)?;
        let (sender, newest) = watch::channel(Arc::new(make(&files, &contents)?));
        let first_file = files.first().map(|file| file.display().to_string()).unwrap_or_default();
        let (requests, received) = mpsc::channel();
        let status = Arc::new(Status { first_file, error: Mutex::default() });
        {
            let mut all = STATUSES.get().lock();
            all.retain(|status| status.strong_count() > 0);
            all.push(Arc::downgrade(&status));
        }
        let follow =
            move || poll_files(&files, contents, &make, &guard, &sender, &status.error, &received);
        thread::Builder::new().name("changed files".to_owned()).spawn(follow)?;
        Ok(Self { newest, requests: Some(requests) })
    }

    /// The most recent successfully loaded value.
    pub fn get(&self) -> Arc<T> {
        self.newest.borrow().clone()
    }

    /// Reads the files now, and returns the most recent valid value. Waits for at most a second,
    /// because the disk may hang. Cancel safe.
    pub(crate) async fn reload(&self) -> Arc<T> {
        let (request, done) = oneshot::channel();
        if self.requests.as_ref().is_some_and(|requests| requests.send(request).is_ok()) {
            // After a timeout, the old value stays in use.
            let _ = tokio::time::timeout(POLL_INTERVAL, done).await;
        }
        self.get()
    }

    /// Waits for the next value. Cancel safe.
    pub async fn changed(&mut self) {
        if self.newest.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

/// For a simulator, which has no files and sends the values itself.
impl<T> From<watch::Receiver<Arc<T>>> for Reloadable<T> {
    fn from(newest: watch::Receiver<Arc<T>>) -> Self {
        Self { newest, requests: None }
    }
}

// Written by hand, because a derived `Clone` would require `T: Clone`.
impl<T> Clone for Reloadable<T> {
    fn clone(&self) -> Self {
        Self { newest: self.newest.clone(), requests: self.requests.clone() }
    }
}

impl<T> fmt::Debug for Reloadable<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reloadable")
    }
}

fn contents_of(files: &[PathBuf]) -> Result<Vec<Vec<u8>>, LoadError> {
    let read = |path: &PathBuf| {
        fs::read(path)
            .map_err(|source| LoadError::Unreadable { path: redact_if_secret(path), source })
    };
    files.iter().map(read).collect()
}

/// Returns the path to show in an error. Hides it unless it looks like a file name, because users
/// pass keys and tokens instead of their files by mistake, and a token can have any form.
pub fn redact_if_secret(path: &Path) -> PathBuf {
    let text = path.to_string_lossy();
    let has_directory = path.parent().is_some_and(|it| it.file_name().is_some() && it.is_dir());
    let has_extension =
        [".pem", ".key", ".crt", ".toml", ".txt"].iter().any(|it| text.ends_with(it));
    // A token in base64 can begin with a slash too.
    let has_only_words = text.starts_with(['/', '.', '~'])
        && text.split(['/', '.', '-', '_']).all(|word| word.len() < 16)
        && !text.contains(char::is_uppercase);
    let is_plain = !text.contains("://") && !text.contains(['=', '\n']);
    match path.exists() || has_directory || is_plain && (has_extension || has_only_words) {
        true => path.to_owned(),
        false => HIDDEN_PATH.into(),
    }
}

fn poll_files<T>(
    files: &[PathBuf],
    mut used: Vec<Vec<u8>>,
    make: &impl Fn(&[PathBuf], &[Vec<u8>]) -> Result<T, LoadError>,
    guard: &impl Fn(&[Vec<u8>], &[Vec<u8>]) -> Result<(), String>,
    newest: &watch::Sender<Arc<T>>,
    last_error: &Mutex<Option<String>>,
    requests: &mpsc::Receiver<ReloadRequest>,
) {
    let (mut handled, mut waits) = (Ok(used.clone()), false);
    let mut seen = handled.clone();
    loop {
        // The requests are dropped at the end of this iteration.
        let asked: Vec<_> = match requests.recv_timeout(POLL_INTERVAL) {
            Ok(first) => [first].into_iter().chain(requests.try_iter()).collect(),
            Err(mpsc::RecvTimeoutError::Timeout) => Vec::new(),
            Err(mpsc::RecvTimeoutError::Disconnected) => return,
        };
        let now = contents_of(files).map_err(|error| with_causes(&error));
        // Without a request, reload only after two polls see the same contents, because files are
        // often replaced one after another.
        if std::mem::replace(&mut seen, now) != seen && asked.is_empty() {
            continue;
        }
        let refusal = || guard(&used, seen.as_ref().ok()?).err();
        if seen == handled && (!waits || refusal().is_some()) {
            continue;
        }
        let refusal = refusal();
        (handled, waits) = (seen.clone(), refusal.is_some());
        let made = refusal.map_or(seen.clone(), Err).and_then(|contents| {
            Ok((make(files, &contents).map_err(|error| with_causes(&error))?, contents))
        });
        *last_error.lock() = made.as_ref().err().cloned();
        match made {
            Ok((made, contents)) => {
                used = contents;
                tracing::info!(?files, "reloaded changed files");
                newest.send_replace(Arc::new(made));
            }
            Err(error) => {
                tracing::error!(
                    ?files,
                    error,
                    "changed files are not valid, so the old ones stay in use"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failing_guard_callback_postpones_a_reload_but_not_the_initial_load() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let ((agree, agrees), (count, mut asked)) = (watch::channel(false), watch::channel(0));
        let guard = move |old: &[Vec<u8>], new: &[Vec<u8>]| {
            count.send_modify(|count| *count += 1);
            (*agrees.borrow() && old != new).then_some(()).ok_or_else(String::new)
        };
        let read = |all: &[Vec<u8>]| String::from_utf8(all[0].clone());
        let mut value =
            Reloadable::load_guarded(vec![file.path().into()], read, guard).expect("text");
        fs::write(&file, "new").expect("written");
        let case = async {
            drop(asked.wait_for(|count| *count >= 2).await);
            assert_eq!(*value.get(), "");
            agree.send_replace(true);
            value.changed().await;
        };
        tokio::time::timeout(POLL_INTERVAL * 30, case).await.expect("the guard is asked again");
        assert_eq!(*value.get(), "new");
        fs::write(&file, "").expect("written");
        let reverted = tokio::time::timeout(POLL_INTERVAL * 30, value.changed()).await;
        assert!(reverted.is_ok(), "the guard must compare with the contents that are in use");
    }

    #[test]
    fn an_error_hides_a_secret_that_was_given_instead_of_a_file_name() {
        let is_shown = |name: &str| {
            with_causes(&contents_of(&[name.into()]).expect_err("no file")).contains(name)
        };
        for secret in [
            &"a1".repeat(16),
            "hunter2",
            "hunter2.abc",
            "eyJhbGciOiJub25lIn0.eyJzdWIiOiJhIn0.c2ln",
            "-----BEGIN KEY",
            "postgres://ann:word@host/ca.pem",
            "c2Vj/w==",
            "/2Vj/c2VjcmV0",
        ] {
            assert!(!is_shown(secret), "{secret}");
        }
        let in_directory = tempfile::tempdir().expect("a directory");
        let in_directory = in_directory.path().join("Token").display().to_string();
        for name in ["/no/such/directory/of/leasehold/token", "certs/Ann.key", &in_directory] {
            assert!(is_shown(name), "{name}");
        }
    }

    /// Each case starts with two files that contain `1`. Each step rewrites or deletes one file.
    /// The cases run concurrently, because a step takes two seconds.
    #[tokio::test]
    async fn a_reload_applies_valid_files_and_otherwise_keeps_the_previous_value() {
        let cases = [
            [(0, Some("2")), (0, Some("1"))],
            [(1, Some("2")), (0, Some("3"))],
            [(0, Some("bad")), (0, Some("2"))],
            [(1, None), (1, Some("2"))],
        ];
        let parse = |text: &[u8]| String::from_utf8_lossy(text).parse::<u32>();
        let read = move |all: &[Vec<u8>]| all.iter().map(|text| parse(text)).collect();
        let directory = tempfile::tempdir().expect("a directory");
        assert!(Reloadable::<Vec<u32>>::load(vec![directory.path().join("none")], read).is_err());
        let mut running = [0, 1, 2, 3].map(|case| {
            let files = [0, 1].map(|file| directory.path().join(format!("{case}-{file}")));
            files.iter().for_each(|file| fs::write(file, "1").expect("written"));
            (Reloadable::load(files.to_vec(), read).expect("numbers"), files, vec![1, 1])
        });
        for step in 0..2 {
            for (case, (_, files, expected)) in cases.iter().zip(&mut running) {
                let (file, text) = case[step];
                match text {
                    Some(text) => fs::write(&files[file], text).expect("written"),
                    None => fs::remove_file(&files[file]).expect("deleted"),
                }
                expected[file] = text.and_then(|it| it.parse().ok()).unwrap_or(expected[file]);
            }
            for (case, (value, _, expected)) in cases.iter().zip(&mut running) {
                if case[step].1.is_some_and(|text| text != "bad") {
                    let changed = tokio::time::timeout(POLL_INTERVAL * 30, value.changed()).await;
                    assert!(changed.is_ok(), "step {step} of {case:?} has no effect");
                }
                assert_eq!(*value.get(), *expected, "step {step} of {case:?}");
            }
        }
    }
}
