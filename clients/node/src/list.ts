import type { Context } from "./context.js";
import type { Deadline } from "./deadline.js";
import { type Holder, toHolder } from "./observe.js";
import type { Answer } from "./transport.js";
import type { ResourceState } from "./wire.js";

export const PAGE_SIZE = 10_000;
/** It cannot match inside a string, whose quotes are escaped. */
const PAGE_TOKEN = /,"nextPageToken":("(?:[^"\\]|\\.)*")/;
/** The token is near the end of a page. */
const TAIL = 4096;

type Page = { resources?: ResourceState[]; nextPageToken?: string };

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
  let latest: { pageToken?: string; answer: Promise<Answer<Page>> } | undefined;
  function read(pageToken?: string): Promise<Answer<Page>> {
    if (latest && latest.pageToken === pageToken) return latest.answer;
    const request = { prefix, pageSize: PAGE_SIZE, pageToken };
    latest = { pageToken, answer: context.read<Page>("List", request, { deadline, peek }) };
    latest.answer.catch(() => {}); // The loop reports the error, unless an earlier page has failed.
    return latest.answer;
  }
  /** Lets the node build the next page while this process decodes the current one. */
  function peek(json: string): void {
    const [, token] = json.slice(-TAIL).match(PAGE_TOKEN) ?? [];
    if (token) void read(JSON.parse(token));
  }
  const pages: ResourceStatus[][] = [];
  let page: Page = {};
  do {
    page = (await read(page.nextPageToken)).response;
    pages.push((page.resources ?? []).map(toStatus));
  } while (page.nextPageToken);
  return pages.flat();
}

function toStatus({ resource, lease, holderCount, queueLength }: ResourceState): ResourceStatus {
  return {
    resource,
    holder: lease && toHolder(lease),
    holderCount: Number(holderCount ?? 0),
    queueLength: Number(queueLength ?? 0),
  };
}
