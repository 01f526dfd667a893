const actionsBySignal = new WeakMap<AbortSignal, Set<() => void>>();

function callActions({ target }: Event): void {
  for (const action of actionsBySignal.get(target as AbortSignal) ?? []) action();
}

/**
 * Calls the action when the signal aborts, and returns a function that cancels this. All actions of a signal share one
 * listener, because an application passes its signal for shutdown to many calls, and Node warns above ten listeners.
 */
export function onAbort(signal: AbortSignal | undefined, action: () => void): () => void {
  if (!signal) return () => {};
  const actions = actionsBySignal.get(signal) ?? new Set();
  actionsBySignal.set(signal, actions.add(action));
  signal.addEventListener("abort", callActions);
  return () => {
    if (actions.delete(action) && actions.size === 0) signal.removeEventListener("abort", callActions);
  };
}
