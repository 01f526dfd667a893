/**
 * Tests an application against a real Leasehold node and store. It needs Linux or macOS, and the
 * {@code leasehold} binary: in the {@code PATH}, or named by {@code LEASEHOLD_BINARY}.
 */
package leasehold.client.testing;
