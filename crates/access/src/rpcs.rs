//! Which permission each call needs.

use crate::permission::Permission;

/// A call, and the permission that it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rpc {
    /// The service and the method, as in the path of a request.
    pub method: &'static str,
    /// What the server checks.
    pub needs: Needs,
    /// The position in [`ALL`].
    pub index: usize,
}

/// What the server checks before it serves a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Needs {
    /// This permission, for the resource in the request.
    Resource(Permission),
    /// This permission, for all resources whose names start with the prefix in the request.
    Prefix(Permission),
    /// This permission, for the resource of a claim. The request does not contain the resource
    /// name, so the state machine completes the check.
    OfClaim(Permission),
    /// This permission, for the server as a whole.
    Server(Permission),
    /// Any permission, for at least one resource.
    AnyPermission,
    /// No permission is required. The string explains why.
    Nothing(&'static str),
}

macro_rules! rpcs {
    ($($service:literal: { $($name:ident = $method:literal $needs:expr;)* })*) => {
        #[expect(non_camel_case_types, clippy::upper_case_acronyms, reason = "named like the rows")]
        enum Index { $($($name,)*)* }

        $($(
            #[doc = concat!("`", $service, "/", $method, "`")]
            pub const $name: Rpc = Rpc {
                method: concat!($service, "/", $method),
                needs: $needs,
                index: Index::$name as usize,
            };
        )*)*

        /// Every call of every service.
        pub const ALL: &[Rpc] = &[$($($name,)*)*];
    };
}

use Needs::{AnyPermission, Nothing, OfClaim, Prefix, Resource, Server};
use Permission::{Admin, Backup, Force, Hold, Inspect, Prune, Read, Store, Write};

const OWNER: &str =
    "the request id or the owner's token is enough, so that a rule change cannot end a lease";

rpcs! {
    "leasehold.lease.v1.LeaseService": {
        ACQUIRE = "Acquire" Resource(Hold);
        RENEW = "Renew" Nothing(OWNER);
        RELEASE = "Release" Nothing(OWNER);
        CANCEL = "Cancel" Nothing(OWNER);
        BATCH = "Batch" Nothing("each item is checked like its unary call");
        SET_NOTE = "SetNote" OfClaim(Hold);
        GET = "Get" Resource(Inspect);
        LIST = "List" Prefix(Inspect);
        WATCH = "Watch" Prefix(Inspect);
        SESSION = "Session" Nothing("each request is checked like its unary call");
    }
    "leasehold.lease.v1.ClusterService": {
        CLUSTER_STATUS = "Status" AnyPermission;
    }
    "leasehold.admin.v1.AdminService": {
        NODE_INFO = "NodeInfo" Server(Admin);
        INIT = "Init" Server(Admin);
        CHANGE_MEMBERS = "ChangeMembers" Server(Admin);
        READDRESS = "Readdress" Server(Admin);
        PING = "Ping" AnyPermission;
        CONFIGURE = "Configure" Server(Admin);
        SHORTEN_GRACE_PERIOD = "ShortenGracePeriod" Server(Admin);
        CLUSTER_BACKUP = "Backup" Server(Backup);
        TRANSFER_LEADER = "TransferLeader" Server(Admin);
        REVOKE = "Revoke" Resource(Force);
        FORCE_RELEASE = "ForceRelease" Resource(Force);
    }
    "leasehold.admin.v1.DiagnosticsService": {
        DIAGNOSE = "Diagnose" AnyPermission;
        HISTORY = "History" Prefix(Inspect);
        RECORD_BACKUP = "RecordBackup" Server(Backup);
    }
    "leasehold.admin.v1.WitnessService": {
        POLL = "Poll" Server(Store);
        LIST_TOKENS = "ListTokens" Server(Store);
        CONFIRM_TOKENS = "ConfirmTokens" Server(Store);
        REPORT_REFUSALS = "ReportRefusals" Server(Store);
        SWAP_COUNTER = "SwapCounter" Server(Store);
        LIST_COUNTERS = "ListCounters" Server(Store);
        ROTATE_PROOF_KEY = "RotateProofKey" Server(Admin);
    }
    "leasehold.store.v1.StoreService": {
        STORE_WRITE = "Write" Resource(Write);
        STORE_WRITE_STREAM = "WriteStream" AnyPermission; // Each write is checked like a Write.
        STORE_WRITE_BATCH = "WriteBatch" AnyPermission; // Each write is checked like a Write.
        STORE_GET = "Get" Resource(Read);
        STORE_LIST = "List" Resource(Read);
        STORE_STATUS = "Status" AnyPermission;
    }
    "leasehold.store.v1.StoreAdminService": {
        STORE_BACKUP = "Backup" Server(Backup);
        STORE_RESTORE = "Restore" Server(Admin);
        STORE_ADOPT = "Adopt" Server(Admin);
        STORE_RESET_MARK = "ResetMark" Server(Admin);
        STORE_LOWER_FLOOR = "LowerFloor" Server(Admin);
        STORE_PRUNE = "Prune" Prefix(Prune);
        STORE_USAGE = "Usage" Prefix(Inspect);
    }
}
