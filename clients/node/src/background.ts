import { AsyncResource } from "node:async_hooks";

const scope = new AsyncResource("leasehold");
// A framework can load this module during a request. Node has no API to leave the context of all AsyncLocalStorages.
for (const key of Object.getOwnPropertySymbols(scope)) {
  if (key.description === "kResourceStore" || key.description === "context_frame") Reflect.set(scope, key, undefined);
}

/** Runs the action, and all that it starts, outside the caller's AsyncLocalStorage contexts, which it may outlive. */
export const inBackground = <T>(action: () => T): T => scope.runInAsyncScope(action);
