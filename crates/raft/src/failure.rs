//! Records why a node has stopped permanently.

use std::sync::Arc;

use openraft_rt::AsyncRuntime;

use crate::NodeFailure;
use crate::watched::{Changing, Watched, watched};

/// The first failure of a node, if there was one. All clones share one value.
pub(crate) struct Failure<RT: AsyncRuntime> {
    changing: Arc<Changing<RT, Option<NodeFailure>>>,
    watched: Watched<RT, Option<NodeFailure>>,
}

impl<RT: AsyncRuntime> Failure<RT> {
    pub(crate) fn none() -> Self {
        let (changing, watched) = watched(None);
        Self { changing: Arc::new(changing), watched }
    }

    /// Records a failure. Only the first one is kept, because later ones are often its
    /// consequences.
    pub(crate) fn note(&self, failure: NodeFailure) {
        self.changing.send_if_modified(|first| {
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

impl<RT: AsyncRuntime> Clone for Failure<RT> {
    fn clone(&self) -> Self {
        Self { changing: self.changing.clone(), watched: self.watched.clone() }
    }
}
