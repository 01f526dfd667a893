//! Counts panics in the tasks of all hosts, so that they fail the test. The runtime would hide some
//! panics.

use std::cell::Cell;
use std::panic;
use std::sync::Once;

thread_local! {
    static COUNT: Cell<u64> = const { Cell::new(0) };
}

static HOOK: Once = Once::new();

/// Counts this thread's panics from now on, and prints them as usual.
pub(crate) fn install_hook() {
    HOOK.call_once(|| {
        let usual = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            COUNT.set(COUNT.get() + 1);
            usual(info);
        }));
    });
    COUNT.set(0);
}

/// Number of panics so far.
pub(crate) fn count() -> u64 {
    COUNT.get()
}
