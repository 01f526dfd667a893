//! Fetches the identity and state of nodes that are about to become members.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use leasehold_api::pb::admin::v1::{NodeInfoRequest, NodeInfoResponse};
use tonic::Code;

use crate::error::Error;
use crate::handle::{Admin, AdminService, strip_scheme};
use crate::node::Member;
use crate::unreachable::timeout_error;

/// A node's address and its response.
pub(crate) type NodeInfo = (String, NodeInfoResponse);

/// The responses of several nodes.
#[derive(Default)]
pub(crate) struct NodeInfos {
    pub(crate) answering: Vec<NodeInfo>,
    /// The addresses that did not respond, each with its error.
    silent: Vec<(String, Error)>,
}

impl NodeInfos {
    /// Lists the addresses that do not respond, apart from those of `members`.
    pub(crate) fn describe_unresponsive(&self, members: &[Member]) -> Option<String> {
        let is_member = |at| members.iter().any(|member| member.client_address == strip_scheme(at));
        let missing = self.silent.iter().filter(|(address, _)| !is_member(address));
        let each: Vec<_> = missing.map(|(address, why)| format!("{address} ({why})")).collect();
        (!each.is_empty()).then(|| each.join(", "))
    }

    /// The nodes that respond and are not among `members`.
    pub(crate) fn non_members(&self, members: &[Member]) -> impl Iterator<Item = &NodeInfo> {
        let is_member = |id| members.iter().any(|member| member.node_id == id);
        self.answering.iter().filter(move |(_, node)| !is_member(node.node_id))
    }
}

impl Admin {
    /// Fails if two addresses lead to the same node. Also fails if a node denies the call, because
    /// a retry cannot help.
    pub(crate) async fn node_infos(&self, addresses: &[String]) -> Result<NodeInfos, Error> {
        let answers = try_join_all(addresses.iter().map(|address| async {
            match self.node_info(address).await {
                Err(error) if error.is_denial() => Err(error),
                answer => Ok(answer),
            }
        }));
        let (mut nodes, mut seen) = (NodeInfos::default(), BTreeMap::new());
        for (address, answer) in addresses.iter().zip(answers.await?) {
            if let Some(first) =
                answer.as_ref().ok().and_then(|it| seen.insert(it.node_id, address))
            {
                let why = format!("{first} and {address} are the same node; list each node once");
                return Err(Error::Usage(why));
            }
            match answer {
                Ok(node) => nodes.answering.push((address.clone(), node)),
                Err(why) => nodes.silent.push((address.clone(), why)),
            }
        }
        Ok(nodes)
    }

    pub(crate) async fn node_info(&self, address: &str) -> Result<NodeInfoResponse, Error> {
        let ask = || async {
            let answer =
                AdminService::new(self.channel(address)?).node_info(NodeInfoRequest {}).await;
            answer.map(tonic::Response::into_inner).map_err(|status| match status.code() {
                Code::PermissionDenied | Code::Unauthenticated => status.into(),
                Code::Unimplemented => {
                    Error::NoAnswer("not the client port of a lease node".into())
                }
                _ => self.explain(&status),
            })
        };
        self.with_timeout(self.hedged(ask)).await.ok_or_else(|| timeout_error(address))?
    }
}
