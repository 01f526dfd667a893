// The units of time, and the ranges and limits that several modules share.

export const [SECOND, MINUTE, HOUR, DAY] = [1e3, 60e3, 3600e3, 86400e3];
export const RANGES = [30 * SECOND, 2 * MINUTE, 15 * MINUTE, HOUR, DAY];
export const DEFAULT_RANGE = 2 * MINUTE;
export const ROWS_MAX = 100;
/** How many prefixes and how many lost leases a response has at most. */
export const [PREFIXES_MAX, LOST_LEASES_MAX] = [1000, 1000];
export const EVENTS_MAX = 100;
export const SLOT_LANES_MAX = 4;
