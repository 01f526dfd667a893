import type { Context } from "./context.js";
import type { Deadline } from "./deadline.js";
import { type Holder, toHolder } from "./observe.js";
import type { ResourceState } from "./wire.js";

/** An item of `Client.list`. Later versions can add fields. */
export interface ResourceStatus {
  readonly resource: string;
  /** The oldest holder. There is none during a lock-delay, for example. */
  readonly holder?: Holder;
  /** The number of leases. */
  readonly holderCount: number;
  /** The number of waiting claims. */
  readonly queueLength: number;
}

/** See `Client.list`. Without a deadline for the whole list, each page has the client's timeout. */
export async function list(context: Context, prefix: string, deadline?: Deadline): Promise<ResourceStatus[]> {
  type Page = { resources?: ResourceState[]; nextPageToken?: string };
  const states: ResourceState[] = [];
  let page: Page = {};
  do {
    const request = { prefix, pageSize: 1000, pageToken: page.nextPageToken };
    page = (await context.read<Page>("List", request, { deadline })).response;
    states.push(...(page.resources ?? []));
  } while (page.nextPageToken);
  return states.map(({ resource, lease, holderCount = 0, queueLength = 0 }) => ({
    resource,
    holder: lease && toHolder(lease),
    holderCount: Number(holderCount),
    queueLength: Number(queueLength),
  }));
}
