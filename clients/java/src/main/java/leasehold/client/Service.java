package leasehold.client;

import java.util.function.Supplier;

/** The two kinds of servers. Nodes share a cluster id, and stores share a database id. */
enum Service {
  NODES("LEASEHOLD_ENDPOINTS", "/leasehold.lease.v1.LeaseService/", "cluster", "OTHER_CLUSTER"),
  STORES("LEASEHOLD_STORE", "/leasehold.store.v1.StoreService/", "database", "WRONG_DATABASE");

  /** The setting with the addresses. */
  final String variable;

  /** What the id identifies. */
  final String group;

  /** The reason of the error if the ids differ. */
  final String conflict;

  private final String path;

  Service(String variable, String path, String group, String conflict) {
    this.variable = variable;
    this.path = path;
    this.group = group;
    this.conflict = conflict;
  }

  String path(String method) {
    return path + method;
  }

  /** Returns a request that only the servers with this id accept. */
  Request request(String method, String id, Supplier<Json> message) {
    return this == NODES
        ? new Request(path + method, id, message)
        : new Request(path + method, "", () -> message.get().set("databaseId", id));
  }

  /** Returns the request for a server's id. */
  Request status() {
    return this == NODES
        ? new Request("/leasehold.lease.v1.ClusterService/Status", "", Json::new)
        : new Request(path + "Status", "", () -> new Json().set("onlyDatabaseId", true));
  }

  /** Returns the id in the response to {@link #status}, or "". */
  String idIn(Json status) {
    return this == NODES
        ? status.text("clusterId")
        : Long.toUnsignedString(status.number("databaseId"));
  }
}
