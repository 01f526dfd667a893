//! Files that are read again when they change.

use std::error::Error;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io, thread};

use leasehold_types::with_causes;
use parking_lot::Mutex;
use tokio::sync::watch;

/// How often the files are read.
const READ_EVERY: Duration = Duration::from_secs(1);

/// A value made of files. While this exists, a thread reads the files every second. If they
/// changed, it replaces the value. If the new files are not valid, it logs an error and keeps the
/// old value.
///
/// It is a thread of its own, because a disk that hangs must not delay any task.
pub struct Reloaded<T> {
    newest: watch::Receiver<Arc<T>>,
    first_file: Arc<str>,
    /// Why the newest files are not in use.
    error: Arc<Mutex<Option<String>>>,
}

/// Files that make no valid value.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LoadError {
    /// A file cannot be read.
    #[error("{} cannot be read", .path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The content is not valid.
    #[error("{} cannot be used", .path.display())]
    Invalid {
        /// The first of the files.
        path: PathBuf,
        /// Why.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The operating system did not start the thread.
    #[error("the thread that reads changed files cannot be started")]
    Thread(#[from] io::Error),
}

impl<T: Send + Sync + 'static> Reloaded<T> {
    /// Reads the files, and makes the value with `read`.
    pub fn load<E>(
        files: Vec<PathBuf>,
        read: impl Fn(&[Vec<u8>]) -> Result<T, E> + Send + 'static,
    ) -> Result<Self, LoadError>
    where
        E: Into<Box<dyn Error + Send + Sync>>,
    {
        Self::load_guarded(files, read, |_, _| Ok(()))
    }

    /// Like [`Self::load`], but changed files wait while `guard` refuses them. `guard` gets the
    /// contents in use and the new ones, and is asked again every second.
    pub fn load_guarded<E: Into<Box<dyn Error + Send + Sync>>>(
        files: Vec<PathBuf>,
        read: impl Fn(&[Vec<u8>]) -> Result<T, E> + Send + 'static,
        guard: impl Fn(&[Vec<u8>], &[Vec<u8>]) -> Result<(), String> + Send + 'static,
    ) -> Result<Self, LoadError> {
        let make = move |files: &[PathBuf], contents: &[Vec<u8>]| {
            let path = files.first().cloned().unwrap_or_default();
            read(contents).map_err(|why| LoadError::Invalid { path, source: why.into() })
        };
        let contents = contents_of(&files)?;
        let (sender, newest) = watch::channel(Arc::new(make(&files, &contents)?));
        let first_file = files.first().map(|file| file.display().to_string()).unwrap_or_default();
        let this = Self { first_file: first_file.into(), ..newest.into() };
        let error = this.error.clone();
        let follow = move || follow(&files, contents, &make, &guard, &sender, &error);
        thread::Builder::new().name("changed files".to_owned()).spawn(follow)?;
        Ok(this)
    }

    /// The value of the newest valid files.
    pub fn get(&self) -> Arc<T> {
        self.newest.borrow().clone()
    }

    /// The path of the first file, and the reason if the newest files cannot be used.
    pub fn status(&self) -> (String, Option<String>) {
        (self.first_file.to_string(), self.error.lock().clone())
    }

    /// Waits for the next value. Cancel safe.
    pub async fn changed(&mut self) {
        if self.newest.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

/// For a simulator, which has no files and sends the values itself.
impl<T> From<watch::Receiver<Arc<T>>> for Reloaded<T> {
    fn from(newest: watch::Receiver<Arc<T>>) -> Self {
        Self { newest, first_file: Arc::default(), error: Arc::default() }
    }
}

// Written by hand, because a derived `Clone` would require `T: Clone`.
impl<T> Clone for Reloaded<T> {
    fn clone(&self) -> Self {
        let (first_file, error) = (self.first_file.clone(), self.error.clone());
        Self { newest: self.newest.clone(), first_file, error }
    }
}

impl<T> fmt::Debug for Reloaded<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reloaded")
    }
}

fn contents_of(files: &[PathBuf]) -> Result<Vec<Vec<u8>>, LoadError> {
    let read = |path: &PathBuf| {
        fs::read(path)
            .map_err(|source| LoadError::Unreadable { path: without_secret(path), source })
    };
    files.iter().map(read).collect()
}

/// The path for an error. It is hidden if it looks like a key or a token that was given in place of
/// its file.
fn without_secret(path: &Path) -> PathBuf {
    let text = path.to_string_lossy();
    let is_random = text.len() >= 32 && !text.contains(['/', '.']);
    match is_random || text.contains("-----BEGIN") || text.contains("://") || text.ends_with('=') {
        true => "the file (its name is hidden, because it looks like the secret itself)".into(),
        false => path.to_owned(),
    }
}

fn follow<T>(
    files: &[PathBuf],
    mut used: Vec<Vec<u8>>,
    make: &impl Fn(&[PathBuf], &[Vec<u8>]) -> Result<T, LoadError>,
    guard: &impl Fn(&[Vec<u8>], &[Vec<u8>]) -> Result<(), String>,
    newest: &watch::Sender<Arc<T>>,
    last_error: &Mutex<Option<String>>,
) {
    let (mut handled, mut waits) = (Ok(used.clone()), false);
    let mut seen = handled.clone();
    while !newest.is_closed() {
        thread::sleep(READ_EVERY);
        let now = contents_of(files).map_err(|error| with_causes(&error));
        // A change counts only when it was seen twice, because files are often replaced one after
        // another.
        if now != seen {
            seen = now;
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
                tracing::info!(?files, "changed files are in use");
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
    async fn files_that_the_guard_refuses_are_used_at_the_start_and_later_only_once_it_agrees() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let ((agree, agrees), (count, mut asked)) = (watch::channel(false), watch::channel(0));
        let guard = move |_: &[Vec<u8>], _: &[Vec<u8>]| {
            count.send_modify(|count| *count += 1);
            agrees.borrow().then_some(()).ok_or_else(String::new)
        };
        let read = |all: &[Vec<u8>]| String::from_utf8(all[0].clone());
        let mut value =
            Reloaded::load_guarded(vec![file.path().into()], read, guard).expect("text");
        fs::write(&file, "new").expect("written");
        let story = async {
            drop(asked.wait_for(|count| *count >= 2).await);
            assert_eq!(*value.get(), "");
            agree.send_replace(true);
            value.changed().await;
        };
        tokio::time::timeout(READ_EVERY * 30, story).await.expect("the guard is asked again");
        assert_eq!(*value.get(), "new");
    }

    /// Each story has two files that begin with 1. A step gives one of them a new text, or deletes
    /// it. The stories run side by side, because each step takes two seconds.
    #[tokio::test]
    async fn the_value_is_that_of_the_newest_valid_files() {
        let stories = [
            [(0, Some("2")), (0, Some("1"))],
            [(1, Some("2")), (0, Some("3"))],
            [(0, Some("bad")), (0, Some("2"))],
            [(1, None), (1, Some("2"))],
        ];
        let parse = |text: &[u8]| String::from_utf8_lossy(text).parse::<u32>();
        let read = move |all: &[Vec<u8>]| all.iter().map(|text| parse(text)).collect();
        let folder = tempfile::tempdir().expect("a folder");
        assert!(Reloaded::<Vec<u32>>::load(vec![folder.path().join("none")], read).is_err());
        let mut running = [0, 1, 2, 3].map(|story| {
            let files = [0, 1].map(|file| folder.path().join(format!("{story}-{file}")));
            files.iter().for_each(|file| fs::write(file, "1").expect("written"));
            (Reloaded::load(files.to_vec(), read).expect("numbers"), files, vec![1, 1])
        });
        for step in 0..2 {
            for (story, (_, files, expected)) in stories.iter().zip(&mut running) {
                let (file, text) = story[step];
                match text {
                    Some(text) => fs::write(&files[file], text).expect("written"),
                    None => fs::remove_file(&files[file]).expect("deleted"),
                }
                expected[file] = text.and_then(|it| it.parse().ok()).unwrap_or(expected[file]);
            }
            for (story, (value, _, expected)) in stories.iter().zip(&mut running) {
                if story[step].1.is_some_and(|text| text != "bad") {
                    let changed = tokio::time::timeout(READ_EVERY * 30, value.changed()).await;
                    assert!(changed.is_ok(), "step {step} of {story:?} has no effect");
                }
                assert_eq!(*value.get(), *expected, "step {step} of {story:?}");
            }
        }
    }
}
