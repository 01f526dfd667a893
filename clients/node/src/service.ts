// The differences between the nodes of a cluster and the stores of a database.

import type { Lane } from "./transport.js";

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
  status: { path: string; lane: Lane; message(): object };
}

export const NODES: Service = {
  group: "cluster",
  conflict: "OTHER_CLUSTER",
  advice: "check that all endpoints belong to one cluster",
  setting: "endpoints",
  variable: "LEASEHOLD_ENDPOINTS",
  // In this lane, the request also opens the connections for renewals.
  status: { path: "/leasehold.lease.v1.ClusterService/Status", lane: "renewal", message: () => ({}) },
};

export const STORES: Service = {
  group: "database",
  conflict: "WRONG_DATABASE",
  advice: "different databases do not fence each other, so list only stores of one database",
  setting: "stores",
  variable: "LEASEHOLD_STORE",
  status: { path: `${STORE_SERVICE}Status`, lane: "call", message: () => ({ onlyDatabaseId: true }) },
};
