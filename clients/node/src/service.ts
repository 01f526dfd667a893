// The differences between the nodes of a cluster and the stores of a database.

export const STORE_SERVICE = "/leasehold.store.v1.StoreService/";

export interface Service {
  /** What the servers belong to, for messages. */
  group: string;
  /** The reason of the error if a server belongs to another group. */
  conflict: string;
  /** What to do about that error. */
  advice: string;
  setting: "endpoints" | "stores";
  variable: string;
  /** The request for the id of a server's group. */
  status: { path: string; message(): object };
}

export const NODES: Service = {
  group: "cluster",
  conflict: "OTHER_CLUSTER",
  advice: "check that all endpoints belong to one cluster",
  setting: "endpoints",
  variable: "LEASEHOLD_ENDPOINTS",
  status: { path: "/leasehold.lease.v1.ClusterService/Status", message: () => ({}) },
};

export const STORES: Service = {
  group: "database",
  conflict: "WRONG_DATABASE",
  advice: "different databases do not fence each other, so list only stores of one database",
  setting: "stores",
  variable: "LEASEHOLD_STORE",
  status: { path: `${STORE_SERVICE}Status`, message: () => ({ onlyDatabaseId: true }) },
};
