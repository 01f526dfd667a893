package leasehold

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

const (
	connectTimeout = 10 * time.Second
	// The idle time before a ping, and the timeout for the ping.
	keepAlive        = 5 * time.Second
	idleTimeout      = 90 * time.Second
	responseBytesMax = 16 << 20
	// The first byte of a TLS alert. An HTTP/2 frame starts with 0.
	tlsAlert = 0x15

	certificateHint = "check that Config.TLS or LEASEHOLD_CERT has a client certificate that the server trusts, and that it has not expired"
)

var errServerUsesTLS = errors.New("the server uses TLS: set Config.TLS or LEASEHOLD_CA")

// A lane is a traffic class with a dedicated connection. So renewals never wait behind other calls, and a node's
// per-connection limits cannot stop them.
type lane int

const (
	callLane lane = iota
	renewalLane
)

// A node is one IP address and port at which a lease node or a store may answer.
type node struct {
	cluster *cluster
	name    string // host:port, as it was configured or learned
	address string // ip:port

	// Guarded by cluster.mu.
	status  status
	askedAt time.Time // the start of the first Status call since the last one ended; zero without one

	mu    sync.Mutex
	links [2]*link // by lane
}

// A link is an HTTP/2 connection to a node, which is opened again when it breaks.
type link struct {
	node      *node
	lane      lane
	transport *http.Transport
	// rejection is why the server closed the latest connection immediately, which net/http does not report.
	rejection atomic.Pointer[error]
	tls       atomic.Pointer[tls.Config] // the settings of the latest connection
	hint      atomic.Pointer[string]     // the leader's node id from the latest response, until followHint takes it

	// Guarded by node.mu.
	answeredAt time.Time
	isSilent   bool
	isRetired  bool // whether a server has refused its outdated certificate
}

func (n *node) String() string {
	if n.name == n.address {
		return n.name
	}
	return n.name + " (" + n.address + ")"
}

// link returns the link for a new attempt. It replaces an unresponsive link, because a load balancer may choose another
// node for a new connection. The attempts on the old link continue.
func (n *node) link(lane lane) *link {
	n.mu.Lock()
	defer n.mu.Unlock()
	if old := n.links[lane]; old == nil || old.isSilent || old.isRetired {
		var protocols http.Protocols
		protocols.SetUnencryptedHTTP2(true)
		l := &link{node: n, lane: lane}
		l.transport = &http.Transport{
			Protocols:          &protocols,
			DialContext:        l.dial,
			MaxConnsPerHost:    1,
			IdleConnTimeout:    idleTimeout,
			DisableCompression: true,
			HTTP2:              &http.HTTP2Config{SendPingTimeout: keepAlive, PingTimeout: keepAlive},
		}
		n.use(l)
	}
	return n.links[lane]
}

// use makes l the link for new attempts. The caller holds n.mu.
func (n *node) use(l *link) {
	if old := n.links[l.lane]; old != nil && old != l {
		n.cluster.spawn(old.transport.CloseIdleConnections)
	}
	n.links[l.lane] = l
}

// A dialError says that no connection was opened, so the request was not sent.
type dialError struct{ error }

func (e dialError) Unwrap() error { return e.error }

// dial opens a connection that lives at most as long as the client. It does not leave the TLS handshake to net/http,
// because the credentials can change. It ignores the attempt's timeout, because a slow connection can serve the next
// attempt.
func (l *link) dial(context.Context, string, string) (net.Conn, error) {
	n := l.node
	n.cluster.tasks.add()
	defer n.cluster.tasks.done()
	l.rejection.Store(nil)
	ctx, cancel := context.WithTimeout(n.cluster.ctx, connectTimeout)
	defer cancel()
	raw, err := new(net.Dialer).DialContext(ctx, "tcp", n.address)
	if err != nil {
		return nil, dialError{err}
	}
	opened := raw
	if current := n.cluster.credentials.tls.Load(); current != nil {
		l.tls.Store(current)
		config := current.Clone()
		host, _, _ := net.SplitHostPort(n.name) // isAddress has validated the name.
		config.ServerName, config.NextProtos = cmp.Or(config.ServerName, host), []string{"h2"}
		encrypted := tls.Client(raw, config)
		if err := encrypted.HandshakeContext(ctx); err != nil {
			raw.Close()
			return nil, dialError{err}
		}
		opened = encrypted
	}
	n.cluster.tasks.add() // until net/http closes the connection, which is the last step of its goroutine
	keepOpen := context.AfterFunc(n.cluster.ctx, func() { raw.Close() })
	return &connection{Conn: opened, link: l, forget: sync.OnceFunc(func() {
		keepOpen()
		n.cluster.tasks.done()
	})}, nil
}

type connection struct {
	net.Conn
	link    *link
	forget  func()
	hasRead bool
}

func (c *connection) Read(buffer []byte) (int, error) {
	count, err := c.Conn.Read(buffer)
	if !c.hasRead {
		c.hasRead = true
		rejection := err
		if count > 0 && buffer[0] == tlsAlert {
			rejection = errServerUsesTLS
		}
		if rejection != nil && !errors.Is(rejection, net.ErrClosed) {
			c.link.rejection.Store(&rejection)
		}
	}
	return count, err
}

func (c *connection) Close() error {
	defer c.forget()
	return c.Conn.Close()
}

// quietFor returns the time since the last response on this link.
func (l *link) quietFor() time.Duration {
	l.node.mu.Lock()
	defer l.node.mu.Unlock()
	return time.Since(l.answeredAt)
}

// timedOut marks the link as silent, unless it has answered within the timeout.
func (l *link) timedOut(timeout time.Duration) {
	l.node.mu.Lock()
	defer l.node.mu.Unlock()
	l.isSilent = l.isSilent || time.Since(l.answeredAt) >= timeout
}

// finished records the end of an attempt. A replaced link that answers was only slow, so it is used again.
func (l *link) finished(isAnswered bool) {
	n := l.node
	n.mu.Lock()
	defer n.mu.Unlock()
	if isAnswered && !l.isRetired {
		l.answeredAt, l.isSilent = time.Now(), false
		n.use(l)
	} else if n.links[l.lane] != l {
		n.cluster.spawn(l.transport.CloseIdleConnections)
	}
}

// post makes one attempt of a unary call, and decodes the response into response. With a clusterID, only a node of that
// cluster accepts it. The node's timeout is limit, and the client's is longer by a quarter, or by grace if that
// is more. After a rotation of the credentials, the attempt starts again.
func (l *link) post(
	parent context.Context, method, clusterID string, limit, grace time.Duration, request, response any,
) *Error {
	ctx, cancel := context.WithTimeout(parent, limit+max(limit/4, grace))
	defer cancel()
	header := http.Header{
		"Content-Type":       {"application/json"},
		"Connect-Timeout-Ms": {strconv.FormatInt(max(limit.Milliseconds(), 1), 10)},
	}
	bearer := *l.node.cluster.credentials.bearer.Load()
	body, failure := l.send(ctx, method, clusterID, bearer, header, encode(request))
	if failure == nil {
		failure = l.read(body, response)
	}
	if failure != nil && ctx.Err() == context.DeadlineExceeded {
		l.timedOut(limit)
		l.node.cluster.surveySoon()
		failure = l.node.silence(limit)
	}
	l.finished(failure == nil || !failure.isFault())
	if next := l.afterRotation(failure, bearer); next != nil {
		return next.post(parent, method, clusterID, limit, grace, request, response)
	}
	return failure
}

// send returns the body of a successful response. The caller must close it.
func (l *link) send(ctx context.Context, method, clusterID, bearer string, header http.Header, body []byte) (
	io.ReadCloser, *Error,
) {
	service := l.node.cluster.service
	if clusterID != "" && service == leaseService {
		header["Leasehold-Cluster-Id"] = []string{clusterID}
	}
	if bearer != "" {
		header["Authorization"] = []string{"Bearer " + bearer}
	}
	open := func() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(body)), nil }
	request := http.Request{
		Method:        http.MethodPost,
		URL:           &url.URL{Scheme: "http", Host: l.node.name, Path: method},
		Header:        header,
		Body:          io.NopCloser(bytes.NewReader(body)),
		GetBody:       open,
		ContentLength: int64(len(body)),
	}
	transport := cmp.Or[http.RoundTripper](l.node.cluster.transport, l.transport)
	answer, err := transport.RoundTrip(request.WithContext(ctx))
	if err != nil {
		if rejection := l.rejection.Load(); rejection != nil {
			err = fmt.Errorf("the connection was closed immediately: %w", *rejection)
		}
		return nil, l.node.connectionError(err)
	}
	l.node.cluster.hasResponded.Store(true)
	if leaderID := answer.Header[leaderHeader]; len(leaderID) > 0 {
		l.hint.Store(&leaderID[0])
	} else {
		l.hint.Store(nil)
	}
	if answer.StatusCode == http.StatusOK {
		return answer.Body, nil
	}
	var failure wireError
	if l.read(answer.Body, &failure) != nil || failure.Code == "unimplemented" {
		return nil, newError("OUTCOME_UNKNOWN", "%s responded with %q; check that it is a %s",
			l.node, answer.Status, service.server)
	}
	return nil, l.node.serverError(&failure)
}

func (l *link) read(body io.ReadCloser, response any) *Error {
	defer body.Close()
	content, err := io.ReadAll(io.LimitReader(body, responseBytesMax))
	if page, isPage := response.(*encodedPage); err == nil && isPage {
		err = page.read(content)
	} else if err == nil {
		err = json.Unmarshal(content, response)
	}
	if err != nil {
		return l.node.connectionError(err)
	}
	return nil
}

func encode(request any) []byte {
	if body, isEncoded := request.(json.RawMessage); isEncoded {
		return body
	}
	body, err := json.Marshal(request)
	if err != nil {
		panic(err) // The requests in wire.go have only strings, numbers and bytes.
	}
	return body
}

// serverError converts an error that the node has sent.
func (n *node) serverError(sent *wireError) *Error {
	failure := sent.decode()
	if failure.Reason == "OTHER_CLUSTER" {
		n.cluster.recordCluster(n, failure.Metadata["found"])
	} else if failure.Reason == "WRONG_DATABASE" {
		// The store may have been restored. Only a survey can tell whether the stores differ.
		n.cluster.surveyNext()
		failure.Reason, failure.Message = "DATABASE_UNAVAILABLE", n.String()+" has another database now, and not all stores have confirmed it"
	} else if failure.isFault() {
		failure.Message = n.quote(failure)
	}
	return failure
}

// itemError converts the error of one item of a batch. sent is nil if the item has a result of an unknown kind.
func (l *link) itemError(sent *wireError) *Error {
	if sent == nil {
		return newError("OUTCOME_UNKNOWN", "%s sent a result that this client does not know; upgrade the client", l.node)
	}
	failure := l.node.serverError(sent)
	if failure.isUnauthenticated() {
		// The token was revoked during the request. The retry is refused as a whole, and then post reads the token again.
		return &Error{Reason: "UNREACHABLE", Message: l.node.quote(failure), isUnsettled: failure.isUnsettled}
	}
	if failure.Reason == "NOT_ALLOWED" && l.afterRotation(failure, "") != nil {
		return failure.asOutage() // The retry has the new certificate.
	}
	return failure
}

// quote returns the message of an error that the node has sent, with its address and the reason.
func (n *node) quote(sent *Error) string {
	return fmt.Sprintf("%s: %s (%s)", n, sent.Message, sent.Reason)
}

// connectionError converts a connection error.
func (n *node) connectionError(err error) *Error {
	var network *net.OpError
	switch {
	case errors.As(err, new(*tls.CertificateVerificationError)):
		return newError("BAD_CERTIFICATE", "%s: %v; check the CA in Config.TLS or LEASEHOLD_CA", n, err)
	case errors.As(err, &network) && network.Op == "remote error":
		return newError("BAD_CERTIFICATE", "%s: %v; %s", n, err, certificateHint)
	case errors.As(err, new(tls.RecordHeaderError)):
		return newError("UNREACHABLE", "%s: %v; if the server does not use TLS, unset Config.TLS and LEASEHOLD_CA", n, err)
	case errors.As(err, new(dialError)):
		return newError("UNREACHABLE", "%s: %v", n, err)
	case n.cluster.hasResponded.Load() || errors.Is(err, errServerUsesTLS):
		return newError("OUTCOME_UNKNOWN", "%s: %v", n, err)
	}
	// The server's TLS alert is lost if the client sees the closed connection first, or if a proxy drops the alert.
	if n.cluster.credentials.tls.Load() == nil {
		return newError("OUTCOME_UNKNOWN", "%s: %v; if %v", n, err, errServerUsesTLS)
	}
	return newError("OUTCOME_UNKNOWN", "%s: %v; %s", n, err, certificateHint)
}

func (n *node) silence(waited time.Duration) *Error {
	failure := newError("OUTCOME_UNKNOWN", "no response from %s for %v", n, waited.Round(time.Millisecond))
	failure.isTimeout = true
	return failure
}
