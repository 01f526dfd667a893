//! A static value that a forked child does not share with its parent.

use std::process;

use once_cell::race::OnceBox;

/// One `T` for each process. A forked child needs its own, because it inherits no threads: their
/// work would never finish, and a held lock would never be released.
#[derive(Debug, Default)]
pub struct PerProcess<T>(OnceBox<(u32, T, PerProcess<T>)>);

impl<T: Default> PerProcess<T> {
    /// Creates no `T` yet.
    pub const fn new() -> Self {
        Self(OnceBox::new())
    }

    /// Finds or creates the value of this process, without taking a lock.
    pub fn get(&self) -> &T {
        self.of_process(process::id())
    }

    fn of_process(&self, pid: u32) -> &T {
        let (owner, value, next) = self.0.get_or_init(|| (pid, T::default(), Self::new()).into());
        if *owner == pid { value } else { next.of_process(pid) }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    #[test]
    fn a_forked_child_does_not_need_the_lock_of_its_parent() {
        let (locks, parent, child) = (PerProcess::<Mutex<()>>::new(), 1, 2);
        let _held = locks.of_process(parent).lock();
        assert!(locks.of_process(parent).is_locked());
        assert!(!locks.of_process(child).is_locked());
    }
}
