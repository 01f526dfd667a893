//! `handover`: many clients queue for the same few resources.
//!
//! Each client waits in the queue, gets the lease, releases it at once, and joins the queue again.
//! The row `wait` shows the time from a client's request to its grant. The row `handover` shows the
//! time from when the holder sent its release until the next client knew of its grant. If a client
//! joined the queue only after the release was sent, there was no handover, and only its `wait` is
//! recorded.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::outcome;
use crate::Error;
use crate::figures::{Figures, Measured};
use crate::load::{Client, Window};
use crate::locks::Locks;
use crate::run::{Asker, Run};

/// Maximum time in the queue. It is so long that no client gives up.
const WAIT: Duration = Duration::from_secs(3_600);

struct Contender<L> {
    asker: Asker<L>,
    figures: Arc<Figures>,
    resource: Arc<Contended>,
}

struct Contended {
    name: String,
    /// When the last holder sent its release. `None` after the next grant.
    released: Mutex<Option<Duration>>,
}

pub(crate) async fn run<L: Locks>(run: &Run, links: &[L]) -> Result<Vec<Measured>, Error> {
    contend(run, links).await
}

/// Lets all clients queue, spread evenly over the resources.
pub(crate) async fn contend<L: Locks>(run: &Run, links: &[L]) -> Result<Vec<Measured>, Error> {
    let resources: Vec<_> = (0..run.resources())
        .map(|number| {
            let (name, released) = (run.resource(number), Mutex::default());
            Arc::new(Contended { name, released })
        })
        .collect();
    let window: Window = run.window();
    let figures = Arc::new(Figures::new(Some(window)));
    let clients = run.askers(links).enumerate().map(|(at, asker)| Contender {
        asker,
        figures: Arc::clone(&figures),
        resource: Arc::clone(&resources[at % resources.len()]),
    });
    run.drive("wait", window, &figures, clients).await;
    Ok(figures.read())
}

impl<L: Locks> Client for Contender<L> {
    async fn operate(&mut self, due: Duration) {
        let Self { asker, figures, resource } = self;
        let acquired = asker.link.acquire(asker.ask(&resource.name, WAIT)).await;
        let granted = asker.now();
        figures.record("wait", outcome(&acquired), due, granted - due);
        let Ok(held) = acquired else { return };
        let released = resource.exchange(None).filter(|released| *released > due);
        if let Some(released) = released {
            figures.record("handover", crate::figures::OK, released, granted - released);
        }
        let sent = asker.now();
        resource.exchange(Some(sent));
        let released = asker.link.release(&resource.name, held).await;
        figures.record("release", outcome(&released), sent, asker.now() - sent);
    }

    fn missed(&mut self, _due: Duration, _waited: Duration) {
        unreachable!("only an open loop misses operations")
    }
}

impl Contended {
    fn exchange(&self, released: Option<Duration>) -> Option<Duration> {
        let mut last = self.released.lock();
        std::mem::replace(&mut last, released)
    }
}
