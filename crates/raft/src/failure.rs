//! Records why a node has stopped permanently.

use std::sync::Arc;

use crate::NodeFailure;
use crate::watched::{Publisher, Watched, watched};

/// The first failure of a node, if there was one. All clones share one value.
#[derive(Clone)]
pub(crate) struct Failure {
    publisher: Arc<Publisher<Option<NodeFailure>>>,
    watched: Watched<Option<NodeFailure>>,
}

impl Failure {
    pub(crate) fn none() -> Self {
        let (publisher, watched) = watched(None);
        Self { publisher: Arc::new(publisher), watched }
    }

    /// Records a failure. Only the first one is kept, because later ones are often its
    /// consequences.
    pub(crate) fn note(&self, failure: NodeFailure) {
        self.publisher.send_if_modified(|first| {
            let changes = first.is_none();
            first.get_or_insert(failure);
            changes
        });
    }

    pub(crate) fn get(&self) -> Option<NodeFailure> {
        self.watched.borrow().clone()
    }

    pub(crate) async fn noted(&self) -> NodeFailure {
        match self.watched.clone().wait_for(Option::is_some).await {
            Ok(Some(failure)) => failure,
            // Cannot happen: `self` keeps the sender, so the channel stays open.
            Ok(None) | Err(_) => std::future::pending().await,
        }
    }
}
