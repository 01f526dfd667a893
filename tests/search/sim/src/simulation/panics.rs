//! Turns a panic in any task of a run into a violation. The runtime would hide some panics.

use std::cell::RefCell;
use std::panic;
use std::sync::Once;

use super::oracles::Violation;
use super::process::true_time;

thread_local! {
    /// The first panic on this thread since [`install_hook`].
    static FIRST_PANIC: RefCell<Option<Violation>> = const { RefCell::new(None) };
}

static HOOK: Once = Once::new();

/// Starts recording this thread's panics. They are still printed, because a failed test assertion
/// is a panic on this thread, too.
pub(crate) fn install_hook() {
    HOOK.call_once(|| {
        let usual = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            usual(info);
            let violation = Violation {
                oracle: "nothing panics".to_owned(),
                at: true_time(),
                what: info.to_string(),
            };
            FIRST_PANIC.with_borrow_mut(|noticed| _ = noticed.get_or_insert(violation));
        }));
    });
    FIRST_PANIC.set(None);
}

/// The first panic, if there was one.
pub(crate) fn first() -> Option<Violation> {
    FIRST_PANIC.with_borrow(Clone::clone)
}
