//! Turns a panic in any task of a run into a violation. The runtime would hide some panics.

use std::cell::RefCell;
use std::panic;
use std::sync::Once;

use super::oracles::Violation;
use super::process::true_time;

thread_local! {
    /// The first panic on this thread since [`watch`].
    static NOTICED: RefCell<Option<Violation>> = const { RefCell::new(None) };
}

static HOOK: Once = Once::new();

/// Notices the panics of this thread from now on. They are still printed, because the failed
/// assertion of a test is a panic on this thread, too.
pub(crate) fn watch() {
    HOOK.call_once(|| {
        let usual = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            usual(info);
            let violation = Violation {
                oracle: "nothing panics".to_owned(),
                at: true_time(),
                what: info.to_string(),
            };
            NOTICED.with_borrow_mut(|noticed| _ = noticed.get_or_insert(violation));
        }));
    });
    NOTICED.set(None);
}

/// The first panic, if there was one.
pub(crate) fn noticed() -> Option<Violation> {
    NOTICED.with_borrow(Clone::clone)
}
