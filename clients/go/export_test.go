package leasehold

import "net/http"

// WithTransport returns a Config whose requests go to the transport instead of the network.
func (c Config) WithTransport(transport http.RoundTripper) Config {
	c.transport = transport
	return c
}
