//! A table of all messages that a client can send, and the permissions that they need. It follows
//! `docs/reference/access.md`, and not the table that the servers use.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use leasehold_access::rpcs;
use leasehold_api::pb::admin::v1 as admin;
use leasehold_api::pb::admin::v1::witness_service_client::WitnessServiceClient;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_api::pb::lease::v1::session_request::Command;
use leasehold_api::pb::store::v1 as store;
use leasehold_client::internal::Channel;
use prost::Message;
use prost_types::{FileDescriptorProto, FileDescriptorSet};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Status, Streaming};

use super::{ALL_PERMISSIONS, STORE_RULE, SecurityFiles, channel};
use crate::harness::timing::stable_cluster_with;
use crate::harness::wire::{self, acquire, reason};
use crate::harness::{Cluster, TIMEOUT};

const PERMISSIONS: [&str; 9] =
    ["hold", "inspect", "read", "write", "force", "backup", "prune", "store", "admin"];
/// Longer than the test.
const TTL: Duration = Duration::from_secs(3_600);
const LEASES: &str = "leasehold.lease.v1.LeaseService";
const SESSION: &str = "leasehold.lease.v1.LeaseService/Session";
const WATCH: &str = "leasehold.lease.v1.LeaseService/Watch";
const STORE: &str = "leasehold.store.v1.StoreService";
const WITNESS: &str = "leasehold.admin.v1.WitnessService";
const ROTATE: &str = "leasehold.admin.v1.WitnessService/RotateProofKey";
const STREAMS: [&str; 2] = [SESSION, "leasehold.store.v1.StoreService/WriteStream"];
/// The number of every request on a stream. It can be the same, because only one request is in
/// flight at a time.
const ATTEMPT: u64 = 1;
/// A note that only clients with the permission `inspect` under the new rules may see.
const LATE_NOTE: &str = "written after the change of the rules";

#[derive(Clone, Copy, Debug)]
enum Requirement {
    /// All these permissions for this resource.
    Permissions(&'static [&'static str], &'static str),
    /// The permission `inspect` for all names with this prefix.
    InspectPrefix(&'static str),
    /// The permission `hold` for at least one resource.
    HoldAny,
    /// The permission `prune` for all names with this prefix.
    PrunePrefix(&'static str),
    Nothing,
    Backup,
    Store,
    Admin,
    AnyPermission,
    /// No rule allows the message, because its token is not real, or belongs to another client.
    Impossible,
}

#[derive(Clone)]
struct Case {
    method: String,
    is_for_store: bool,
    message: Vec<u8>,
    needs: Requirement,
}

/// The leases that the messages refer to. The clients under test own none of them.
struct Leases {
    cluster_id: String,
    /// Belongs to `ann`. The clients present its proof to the store.
    owned: pb::Lease,
    shared: pb::Lease,
    /// Any client may use this lease, because an anonymous client has acquired it.
    public: pb::Lease,
    /// A revision before these grants.
    revision: u64,
}

fn table(leases: &Leases) -> Vec<Case> {
    use Requirement::{Admin, AnyPermission, Impossible, InspectPrefix, Nothing, Permissions};
    let Leases { cluster_id, owned, shared, public, revision } = leases;
    let mut rows = Vec::new();
    let mut row = |service: &str, method: &str, message, needs| {
        let is_for_store = service.contains(".store.");
        rows.push(Case { method: format!("{service}/{method}"), is_for_store, message, needs });
    };
    let (resource, token) = (owned.resource.clone(), owned.token);
    let renew = |token| {
        Command::Renew(pb::RenewRequest {
            tokens: vec![token],
            request_ids: vec![],
            max_commit_delay: None,
        })
    };
    let release = pb::ReleaseRequest {
        resource: resource.clone(),
        token,
        work_stopped: false,
        is_abandoned: false,
    };
    let cancel = pb::CancelRequest {
        request_id: wire::request_id(),
        work_stopped: false,
        is_abandoned: false,
    };
    let set_note = pb::SetNoteRequest { request_id: wire::request_id(), ..Default::default() };
    for (command, needs) in [
        (
            Command::Acquire(Box::new(acquire(&resource, "held by ann", TTL))),
            Permissions(&["hold"], "t/owned"),
        ),
        (renew(public.token), Nothing),
        (renew(token), Impossible),
        (Command::Release(release), Impossible),
        (Command::Cancel(cancel), Nothing),
        (Command::SetNote(set_note), Requirement::HoldAny),
    ] {
        let (method, message) = match &command {
            Command::Acquire(it) => ("Acquire", it.encode_to_vec()),
            Command::Renew(it) => ("Renew", it.encode_to_vec()),
            Command::Release(it) => ("Release", it.encode_to_vec()),
            Command::Cancel(it) => ("Cancel", it.encode_to_vec()),
            Command::SetNote(it) => ("SetNote", it.encode_to_vec()),
        };
        row(LEASES, method, message, needs);
        let batch = match command.clone() {
            Command::Acquire(it) => Some((Vec::new(), vec![*it])),
            Command::Cancel(it) => Some((vec![it], Vec::new())),
            _ => None,
        };
        if let Some((cancels, acquires)) = batch {
            row(LEASES, "Batch", pb::BatchRequest { cancels, acquires }.encode_to_vec(), needs);
        }
        let on_stream = pb::SessionRequest { attempt: ATTEMPT, command: Some(command) };
        row(LEASES, "Session", on_stream.encode_to_vec(), needs);
    }
    for name in ["t/owned", "t/shared"] {
        let get = pb::GetRequest { resource: name.into() };
        row(LEASES, "Get", get.encode_to_vec(), Permissions(&["inspect"], name));
    }
    let watch = |prefix: &str, exact| {
        let after_revision = Some(*revision);
        pb::WatchRequest { prefix: prefix.into(), after_revision, exact }.encode_to_vec()
    };
    for prefix in ["t", "t/", "t/public"] {
        let list = pb::ListRequest { prefix: prefix.into(), ..Default::default() };
        row(LEASES, "List", list.encode_to_vec(), InspectPrefix(prefix));
        row(LEASES, "Watch", watch(prefix, false), InspectPrefix(prefix));
    }
    row(LEASES, "Watch", watch("t/public", true), Permissions(&["inspect"], "t/public"));

    let diagnostics = "leasehold.admin.v1.DiagnosticsService";
    for (prefix, exact) in [("t", false), ("t/", false), ("t/owned", false), ("t/owned", true)] {
        let history =
            admin::HistoryRequest { prefix: prefix.into(), exact, limit: 9, ..Default::default() };
        let needs = if exact { Permissions(&["inspect"], prefix) } else { InspectPrefix(prefix) };
        row(diagnostics, "History", history.encode_to_vec(), needs);
    }
    row(diagnostics, "Diagnose", Vec::new(), AnyPermission);
    row(diagnostics, "RecordBackup", Vec::new(), Requirement::Backup);

    let (write, read) =
        (Permissions(&["write"], "t/owned"), Permissions(&["read", "write"], "t/owned"));
    let changed = |change: fn(&mut pb::Lease)| {
        let mut lease = owned.clone();
        change(&mut lease);
        lease
    };
    for (lease, to_write, to_read) in [
        (owned.clone(), write, read),
        (changed(|lease| lease.token += 100), Impossible, Impossible),
        (changed(|lease| lease.proof.clear()), Impossible, Impossible),
        (changed(|lease| lease.resource.push('2')), Impossible, Impossible),
        (shared.clone(), Impossible, Permissions(&["read", "write"], "t/shared")),
        (owned.clone(), write, read),
    ] {
        let pb::Lease { resource, token, proof, .. } = lease;
        let write = wire::write(&resource, token, 0, "k", "v");
        let (cluster_id, token) = (cluster_id.clone(), Some(token));
        let write =
            store::WriteRequest { cluster_id: cluster_id.clone(), proof: proof.clone(), ..write };
        row(STORE, "Write", write.encode_to_vec(), to_write);
        let batch = store::WriteBatchRequest { writes: vec![write.clone()] };
        row(STORE, "WriteBatch", batch.encode_to_vec(), to_write);
        let on_stream = store::WriteStreamRequest { attempt: ATTEMPT, write: Some(write) };
        row(STORE, "WriteStream", on_stream.encode_to_vec(), to_write);
        let get = wire::read(&resource, "k");
        let get = store::GetRequest {
            token,
            cluster_id: cluster_id.clone(),
            proof: proof.clone(),
            ..get
        };
        row(STORE, "Get", get.encode_to_vec(), to_read);
        let list = store::ListRequest { resource, token, cluster_id, proof, ..Default::default() };
        row(STORE, "List", list.encode_to_vec(), to_read);
    }
    row(
        STORE,
        "Get",
        wire::read(&resource, "k").encode_to_vec(),
        Permissions(&["read"], "t/owned"),
    );
    let list = store::ListRequest { resource: resource.clone(), ..Default::default() };
    row(STORE, "List", list.encode_to_vec(), Permissions(&["read"], "t/owned"));
    row(STORE, "Status", Vec::new(), AnyPermission);
    row("leasehold.lease.v1.ClusterService", "Status", Vec::new(), AnyPermission);

    // These requests change nothing even if they are allowed.
    let operators = "leasehold.admin.v1.AdminService";
    let revoke = admin::RevokeRequest { resource: resource.clone(), ..Default::default() };
    row(operators, "Revoke", revoke.encode_to_vec(), Permissions(&["force"], "t/owned"));
    let force = admin::ForceReleaseRequest { resource, ..Default::default() };
    row(operators, "ForceRelease", force.encode_to_vec(), Permissions(&["force"], "t/owned"));
    row(operators, "Ping", Vec::new(), AnyPermission);
    let transfer = admin::TransferLeaderRequest { to_node_id: u64::MAX };
    row(operators, "TransferLeader", transfer.encode_to_vec(), Admin);
    row(operators, "ShortenGracePeriod", Vec::new(), Admin);
    for method in ["NodeInfo", "Init", "ChangeMembers", "Readdress", "Configure"] {
        row(operators, method, Vec::new(), Admin);
    }
    for method in
        ["Poll", "ListTokens", "ConfirmTokens", "ReportRefusals", "SwapCounter", "ListCounters"]
    {
        row(WITNESS, method, Vec::new(), Requirement::Store);
    }
    let store_operators = "leasehold.store.v1.StoreAdminService";
    for service in [operators, store_operators] {
        row(service, "Backup", Vec::new(), Requirement::Backup);
    }
    for method in ["Restore", "Adopt", "ResetMark", "LowerFloor"] {
        row(store_operators, method, Vec::new(), Admin);
    }
    for prefix in ["", "t", "t/", "t/owned"] {
        let prune = store::PruneRequest { prefix: prefix.into(), ..Default::default() };
        row(store_operators, "Prune", prune.encode_to_vec(), Requirement::PrunePrefix(prefix));
        let usage = store::UsageRequest { prefix: prefix.into(), ..Default::default() };
        row(store_operators, "Usage", usage.encode_to_vec(), Requirement::InspectPrefix(prefix));
    }
    row(WITNESS, "RotateProofKey", Vec::new(), Admin);
    let of_both = rows.iter().filter(|row| row.method.starts_with(diagnostics));
    let to_store = Vec::from_iter(of_both.map(|row| Case { is_for_store: true, ..row.clone() }));
    [rows, to_store].concat()
}

/// A client with its rule, its connections and its open streams.
struct TestClient {
    name: String,
    resources: &'static str,
    may: Vec<&'static str>,
    node: Channel,
    store: Channel,
    streams: BTreeMap<String, (mpsc::UnboundedSender<Vec<u8>>, Streaming<Bytes>)>,
    watches: Vec<(Requirement, Streaming<Bytes>)>,
    /// All bytes that the servers have sent to this client.
    received: Vec<u8>,
}

/// The rules to test: each permission alone, all permissions except one, and all permissions for a
/// prefix or for one name.
fn rules() -> Vec<(&'static str, Vec<&'static str>)> {
    let others =
        |permission| PERMISSIONS.into_iter().filter(|other| !includes(other, permission)).collect();
    let pairs = PERMISSIONS
        .into_iter()
        .flat_map(|permission| [("", vec![permission]), ("", others(permission))]);
    let all = || PERMISSIONS.to_vec();
    let scopes = ["t/", "t", "", "t/public", "t/owned"].map(|resources| (resources, all()));
    let narrow = ["prune", "admin"].map(|permission| ("t/", vec![permission]));
    pairs.chain(scopes).chain([("", Vec::new())]).chain(narrow).collect()
}

/// Whether a rule for all resources that lists the first permission also gives the second.
fn includes(listed: &str, needed: &str) -> bool {
    listed == needed
        || matches!(
            (listed, needed),
            ("admin", "backup" | "prune" | "store") | ("prune", "inspect")
        )
}

impl TestClient {
    fn may(&self, permission: &str) -> bool {
        let counts = |listed: &&&str| **listed != "admin" || self.resources.is_empty();
        self.may.iter().filter(counts).any(|listed| includes(listed, permission))
    }

    fn is_allowed(&self, needs: Requirement) -> bool {
        let is_below = |name: &str| {
            self.resources.is_empty() || self.resources == "t/" && name.starts_with("t/")
        };
        match needs {
            Requirement::Permissions(permissions, name) => {
                let is_covered = is_below(name) || name == self.resources;
                is_covered && permissions.iter().all(|permission| self.may(permission))
            }
            Requirement::InspectPrefix(prefix) => is_below(prefix) && self.may("inspect"),
            Requirement::PrunePrefix(prefix) => is_below(prefix) && self.may("prune"),
            Requirement::Backup => self.may("backup") && self.resources.is_empty(),
            Requirement::Store => self.may("store") && self.resources.is_empty(),
            Requirement::HoldAny => self.may.contains(&"hold"),
            Requirement::Nothing => true,
            Requirement::Admin => self.may.contains(&"admin") && self.resources.is_empty(),
            Requirement::AnyPermission => !self.may.is_empty(),
            Requirement::Impossible => false,
        }
    }

    /// Sends a message, and returns whether it was denied. Streams stay open for the next message.
    async fn is_denied(&mut self, row: &Case) -> bool {
        let start = self.received.len();
        if let Err(status) = self.exchange(row.clone()).await {
            assert_ne!(reason(&status), "", "{}: {status:?}", row.method);
            self.received.extend([status.message().as_bytes(), status.details()].concat());
        }
        if contains(&self.received[start..], b"CLUSTER_UNAVAILABLE") {
            // The machine has stalled. A stream would now fail all later writes.
            self.streams.remove(&row.method);
            return Box::pin(self.is_denied(row)).await;
        }
        let denials = ["NOT_ALLOWED", "NOT_OWNER", "BAD_PROOF", "STALE_TOKEN"];
        denials.iter().any(|denial| contains(&self.received[start..], denial.as_bytes()))
    }

    async fn exchange(&mut self, row: Case) -> Result<(), Status> {
        let Case { method, is_for_store, message, needs } = row;
        let method = method.as_str();
        let is_stream = STREAMS.contains(&method);
        let (requests, mut answers) = match self.streams.remove(method) {
            Some((requests, answers)) => {
                // Fails if the server closed the stream when the client lost its last permission.
                let _ = requests.send(message);
                (Some(requests), answers)
            }
            None => {
                let (requests, sent) = mpsc::unbounded_channel();
                requests.send(message).unwrap();
                let requests = is_stream.then_some(requests);
                let server = if is_for_store { &self.store } else { &self.node };
                let mut grpc = tonic::client::Grpc::new(server.clone());
                grpc.ready().await.unwrap();
                let path = PathAndQuery::try_from(format!("/{method}")).unwrap();
                let sent = Request::new(UnboundedReceiverStream::new(sent));
                (requests, grpc.streaming(sent, path, RawCodec).await?.into_inner())
            }
        };
        while let Some(answer) = answers.message().await? {
            self.received.extend(&answer);
            let is_pushed =
                method == SESSION && pb::SessionResponse::decode(answer).unwrap().attempt == 0;
            if !is_pushed {
                break;
            }
        }
        match requests {
            Some(requests) => drop(self.streams.insert(method.to_owned(), (requests, answers))),
            None if method == WATCH => self.watches.push((needs, answers)),
            None => {}
        }
        Ok(())
    }

    async fn read_until_release(&mut self) {
        let (_, session) = self.streams.get_mut(SESSION).unwrap();
        loop {
            let answer = session.message().await.unwrap().unwrap();
            self.received.extend(&answer);
            if let Some(pb::session_response::Message::Pushed(event)) =
                pb::SessionResponse::decode(answer).unwrap().message
                && event.kind() == pb::EventKind::Released
            {
                return;
            }
        }
    }

    /// Reads the open watches until they show [`LATE_NOTE`] or end. Returns each watch's required
    /// permission, and whether it showed the note.
    async fn drain_watches(&mut self) -> Vec<(Requirement, bool)> {
        let mut results = Vec::new();
        for (needs, mut watch) in self.watches.drain(..) {
            let start = self.received.len();
            let has_note = |received: &[u8]| contains(&received[start..], LATE_NOTE.as_bytes());
            while !has_note(&self.received)
                && let Ok(Some(events)) = watch.message().await
            {
                self.received.extend(&events);
            }
            results.push((needs, has_note(&self.received)));
        }
        results
    }
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

/// Writes the access file, and waits until node and store use it.
async fn install(files: &SecurityFiles, cluster: &Cluster, clients: &[TestClient]) {
    let mut file = format!("[[rule]]\nprincipals = [\"anonymous\", \"cn:ann\"]\n{ALL_PERMISSIONS}");
    file += STORE_RULE;
    for TestClient { name, resources, may, .. } in clients.iter().filter(|it| !it.may.is_empty()) {
        file += &format!(
            "[[rule]]\nprincipals = [\"cn:{name}\"]\nresources = [{resources:?}]\nmay = {may:?}\n"
        );
    }
    files.write("access.toml", &file);
    let rules = leasehold_access::Rules::read(file.as_bytes()).unwrap();
    while wire::status(cluster.address(0)).await.is_none_or(|it| it.access_digest != rules.digest())
        || wire::store_status(cluster.store_address())
            .await
            .is_none_or(|it| it.access_digest != rules.digest())
    {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn with_timeout<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.expect(what)
}

/// Each client sends each message. Then the clients swap their permissions, and continue with the
/// same streams.
#[tokio::test]
async fn every_request_requires_its_permission_and_no_response_leaks_a_secret() {
    let files = SecurityFiles::new();
    let names: Vec<String> = (0..rules().len()).map(|number| format!("v{number}")).collect();
    files.create_certificates("certs", &names.iter().map(String::as_str).collect::<Vec<_>>());
    let cluster = stable_cluster_with(1, files.options()).await;
    let mut ann = LeaseServiceClient::new(channel(&files.connector("ann"), cluster.address(0)));
    let mut anonymous = LeaseServiceClient::new(wire::channel(cluster.address(0)));
    let first = ann.acquire(acquire("t/owned", "ann", TTL)).await.unwrap().into_inner();
    let kind = pb::LeaseKind::Shared.into();
    let shared = ann.acquire(pb::AcquireRequest { kind, ..acquire("t/shared", "ann", TTL) }).await;
    // Adds a second reader and a waiting claim, because a Get shows them in separate fields.
    let reader = pb::AcquireRequest { kind, ..acquire("t/shared", "ann", TTL) };
    let reader = ann.acquire(reader).await.unwrap().into_inner().lease.unwrap();
    let waiter = wire::acquire_waiting("t/shared", "ann", TTL, TTL);
    let (waiter_id, get) =
        (waiter.request_id.clone(), pb::GetRequest { resource: "t/shared".into() });
    tokio::spawn(async move { ann.acquire(waiter).await });
    while anonymous.get(get.clone()).await.unwrap().into_inner().state.unwrap().queue.is_empty() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let public = anonymous.acquire(acquire("t/public", "nobody", TTL)).await;
    let [shared, public] = [shared, public].map(|it| it.unwrap().into_inner().lease.unwrap());
    let (owned, revision) = (first.lease.unwrap(), first.revision - 1);
    let leases = Leases { cluster_id: first.cluster_id, owned, shared, public, revision };
    let table = table(&leases);
    assert_has_every_message(&table);

    let client = |(name, (resources, may)): (String, _)| TestClient {
        node: channel(&files.connector(&name), cluster.address(0)),
        store: channel(&files.connector(&name), cluster.store_address()),
        name,
        resources,
        may,
        streams: BTreeMap::new(),
        watches: Vec::new(),
        received: Vec::new(),
    };
    let mut clients: Vec<TestClient> = names.into_iter().zip(rules()).map(client).collect();
    let mut witness = WitnessServiceClient::new(wire::channel(cluster.address(0)));
    let key = witness.poll(admin::PollRequest::default()).await.unwrap().into_inner().proof_key;
    let (mut watches_ended, mut stores) = (0, BTreeSet::new());
    for round in 0..2 {
        for (at, client) in clients.iter_mut().enumerate() {
            (client.resources, client.may) = rules().swap_remove(at ^ round);
        }
        with_timeout("the new rules", install(&files, &cluster, &clients)).await;
        // An event for all watches.
        let note = if round == 0 { "early" } else { LATE_NOTE }.to_owned();
        let request_id = leases.public.request_id.clone();
        anonymous.set_note(pb::SetNoteRequest { request_id, note, sequence: 0 }).await.unwrap();
        for client in &mut clients {
            let who = format!("{:?} on {:?} in round {round}", client.may, client.resources);
            for (needs, is_open) in with_timeout("the watches", client.drain_watches()).await {
                assert_eq!(is_open, client.is_allowed(needs), "a watch needs {needs:?}, {who}");
                watches_ended += usize::from(!is_open);
            }
            // Only open streams could cache revoked permissions.
            let rows = table.iter().filter(|row| round == 0 || STREAMS.contains(&&*row.method));
            for row @ Case { method, needs, .. } in rows.filter(|row| row.method != ROTATE) {
                let is_denied = with_timeout(method, client.is_denied(row)).await;
                assert_eq!(
                    !is_denied,
                    client.is_allowed(*needs),
                    "{method} needs {needs:?}, {who}"
                );
            }
            if round == 0 {
                if client.is_allowed(Requirement::Store) {
                    stores.insert(client.name.clone());
                }
                for (permission, text) in [("force", "cn:ann"), ("inspect", "held by")] {
                    let has_it = contains(&client.received, text.as_bytes());
                    assert!(!has_it || client.may(permission), "{who} got {text:?}");
                }
            }
        }
    }
    assert!(watches_ended > 0);
    // This message comes last, because it invalidates the proofs in the others.
    let rotate = table.iter().find(|row| row.method == ROTATE).unwrap();
    for client in &mut clients {
        let is_denied = with_timeout(ROTATE, client.is_denied(rotate)).await;
        assert_eq!(!is_denied, client.is_allowed(rotate.needs), "{:?}", client.may);
    }
    // All sessions have renewed this lease by its token, so the node notifies them when it ends.
    let request_id = leases.public.request_id.clone();
    anonymous
        .cancel(pb::CancelRequest { request_id, work_stopped: false, is_abandoned: false })
        .await
        .unwrap();
    for client in &mut clients {
        with_timeout("the end of the lease", client.read_until_release()).await;
    }

    let all = [&leases.owned, &leases.shared, &leases.public, &reader];
    for secret in
        all.iter().flat_map(|lease| [&lease.request_id, &lease.proof]).chain([&key, &waiter_id])
    {
        let digits: String = secret.iter().map(|byte| format!("{byte:02x}")).collect();
        for TestClient { name, received, .. } in &clients {
            let has_it = contains(received, secret) || contains(received, digits.as_bytes());
            let needs_it = *secret == key && stores.contains(name);
            assert_eq!(has_it, needs_it, "{name} and the secret {digits}");
        }
    }
}

/// Compares this table and the servers' permission table with the proto files.
fn assert_has_every_message(table: &[Case]) {
    let all = FileDescriptorSet::decode(leasehold_api::DESCRIPTORS).unwrap().file;
    let methods_of = |file: &FileDescriptorProto| -> Vec<String> {
        let services = file.service.iter();
        let methods =
            services.flat_map(|it| it.method.iter().map(|method| (it.name(), method.name())));
        methods.map(|(service, method)| format!("{}.{service}/{method}", file.package())).collect()
    };
    let methods: BTreeSet<String> = all.iter().flat_map(methods_of).collect();
    assert_eq!(methods, table.iter().map(|row| row.method.clone()).collect());
    assert_eq!(methods, rpcs::ALL.iter().map(|rpc| rpc.method.to_owned()).collect());
    let mut messages = all.iter().flat_map(|file| &file.message_type);
    let fields = &messages.find(|message| message.name() == "SessionRequest").unwrap().field;
    let commands = fields.iter().filter(|field| field.oneof_index.is_some());
    let sessions = table.iter().filter(|row| row.method == SESSION);
    // The first two bytes encode `attempt`. The third byte is the protobuf tag of the command.
    let sent: BTreeSet<i32> = sessions.map(|row| i32::from(row.message[2] >> 3)).collect();
    assert_eq!(sent, commands.map(|field| field.number()).collect());
}

/// A pass-through codec, so that the test sees all fields.
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
