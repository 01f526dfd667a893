package leasehold

// The messages of proto/leasehold in proto3 JSON, with the fields that this client uses. Infrequent responses have no
// struct tags, because encoding/json matches field names case-insensitively.

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"fmt"
	"slices"
	"time"
)

// A service has the names that differ between lease nodes and stores.
type service struct {
	path     string // the URL prefix of its methods
	server   string
	group    string // what all its servers must share: "cluster" or "database"
	conflict string // the error reason for an id mismatch
	setting  string // the field of Config with its addresses
	variable string // the environment variable with the default addresses
}

var (
	leaseService = &service{
		path: "/leasehold.lease.v1.LeaseService/", server: "lease node", group: "cluster", conflict: "OTHER_CLUSTER",
		setting: "Config.Endpoints", variable: "LEASEHOLD_ENDPOINTS",
	}
	storeService = &service{
		path: "/leasehold.store.v1.StoreService/", server: "store", group: "database", conflict: "WRONG_DATABASE",
		setting: "Config.Stores", variable: "LEASEHOLD_STORE",
	}
)

const (
	statusMethod = "/leasehold.lease.v1.ClusterService/Status"
	// A follower names its leader in this response header.
	leaderHeader = "Leasehold-Leader-Id"
	// The largest page that the servers allow.
	pageSize = 10_000
)

// A duration is written in seconds, such as "1.500s".
type duration time.Duration

func (d duration) MarshalText() ([]byte, error) {
	return fmt.Appendf(nil, "%d.%09ds", d/1e9, d%1e9), nil
}

func (d *duration) UnmarshalText(text []byte) error {
	parsed, err := time.ParseDuration(string(text))
	*d = duration(parsed)
	return err
}

// An enum is the name of a value, or its number if the sender does not know the name.
type enum string

func (e *enum) UnmarshalJSON(text []byte) error {
	*e = enum(bytes.Trim(text, `"`))
	return nil
}

type acquireRequest struct {
	Resource    string   `json:"resource"`
	Holder      string   `json:"holder"`
	RequestID   []byte   `json:"requestId"`
	TTL         duration `json:"ttl"`
	Wait        duration `json:"wait,omitempty"`
	Kind        string   `json:"kind,omitempty"`
	Slots       int      `json:"slots,omitempty"`
	LockDelay   duration `json:"lockDelay,omitempty"`
	Note        string   `json:"note,omitempty"`
	HoldAtLeast duration `json:"holdAtLeast,omitempty"`
	// PredecessorID is the request id of the previous claim in a round of AcquireAll.
	PredecessorID []byte `json:"predecessorId,omitempty"`
}

type acquireResponse struct {
	Lease     wireLease `json:"lease"`
	ClusterID string    `json:"clusterId"`
}

type wireLease struct {
	Token     uint64   `json:"token,string"`
	Holder    string   `json:"holder"`
	TTL       duration `json:"ttl"`
	ValidFor  duration `json:"validFor"`
	Proof     []byte   `json:"proof"`
	Kind      enum     `json:"kind"`
	Slot      int      `json:"slot"`
	Slots     int      `json:"slots"`
	FencedAs  string   `json:"fencedAs"`
	Note      string   `json:"note"`
	IsRevoked bool     `json:"isRevoked"`
}

type renewRequest struct {
	RequestIDs     [][]byte `json:"requestIds"`
	MaxCommitDelay duration `json:"maxCommitDelay,omitempty"`
}

type renewResponse struct {
	Results []renewResult `json:"results"`
}

type renewResult struct {
	Claim struct {
		Lease   wireLease `json:"lease"`
		Waiting *struct{} `json:"waiting"`
	} `json:"claim"`
	Refused *wireError `json:"refused"`
}

// failure returns why the claim was not renewed, or nil. Only the reason ENDED means that the claim has ended.
func (r *renewResult) failure() *Error {
	if r.Refused != nil {
		return r.Refused.decode()
	} else if r.Claim.Lease.Token == 0 && r.Claim.Waiting == nil {
		return newError("OUTCOME_UNKNOWN", "the renewal has a result that this client does not know; upgrade the client")
	}
	return nil
}

type cancelRequest struct {
	RequestID   []byte `json:"requestId"`
	WorkStopped bool   `json:"workStopped"`
	IsAbandoned bool   `json:"isAbandoned,omitempty"`
}

type cancelResponse struct {
	WasLive       bool   `json:"wasLive"`
	ReleasedToken uint64 `json:"releasedToken,string"`
}

type batchResponse struct {
	Cancels  []batchResult `json:"cancels"`
	Acquires []batchResult `json:"acquires"`
}

// A batchResult has the fields of CancelResult and AcquireResult.
type batchResult struct {
	Cancelled *cancelResponse  `json:"cancelled"`
	Acquired  *acquireResponse `json:"acquired"`
	Waiting   *struct{}        `json:"waiting"`
	Failed    *wireError       `json:"failed"`
}

type setNoteRequest struct {
	RequestID []byte `json:"requestId"`
	Note      string `json:"note"`
	Sequence  uint64 `json:"sequence,string"`
}

type getRequest struct {
	Resource string `json:"resource"`
}

type getResponse struct {
	State    resourceState
	Revision uint64 `json:",string"`
}

type resourceState struct {
	Resource                 string
	Lease                    *wireLease
	OtherLeases              []wireLease
	HolderCount, QueueLength int `json:",string"`
	LockDelayEndsIn          duration
	LockDelays               []wireLease // only with the token and the holder
}

type listRequest struct {
	Prefix    string `json:"prefix,omitempty"`
	PageSize  int    `json:"pageSize,omitempty"`
	PageToken string `json:"pageToken,omitempty"`
}

type listResponse struct {
	Resources []struct {
		Resource    string        `json:"resource"`
		Lease       *listedHolder `json:"lease"`
		HolderCount int           `json:"holderCount,string"`
		QueueLength int           `json:"queueLength,string"`
	} `json:"resources"`
	Revision      uint64 `json:"revision,string"`
	NextPageToken string `json:"nextPageToken"`
}

// A listedHolder is the part of a lease that a Holder has. A long list is faster without the other fields.
type listedHolder struct {
	Name    string `json:"holder"`
	Token   uint64 `json:"token,string"`
	Note    string `json:"note"`
	Slot    int    `json:"slot"`
	Revoked bool   `json:"isRevoked"`
}

type watchRequest struct {
	Prefix        string `json:"prefix"`
	AfterRevision uint64 `json:"afterRevision,string"`
	Exact         bool   `json:"exact"`
}

type watchResponse struct {
	Error    *wireError // only in the envelope that ends the stream
	Events   []wireEvent
	Revision uint64 `json:",string"`
}

type wireEvent struct {
	Kind, LeaseKind        enum
	Resource, Holder, Note string
	Token                  uint64 `json:",string"`
	Slot                   int
	IsForced               bool
}

type statusResponse struct {
	ClusterID string
	NodeID    string
	Role      enum
	Members   []struct{ ClientAddress string }
}

// A storeRequest has the fields of the store's Write, Get and List. Each method uses some of them.
type storeRequest struct {
	Resource   string         `json:"resource"`
	Token      uint64         `json:"token,string,omitempty"`
	ClusterID  string         `json:"clusterId,omitempty"`
	Proof      []byte         `json:"proof,omitempty"`
	DatabaseID string         `json:"databaseId"`
	Sequence   uint64         `json:"sequence,string,omitempty"`
	Mutations  []wireMutation `json:"mutations,omitempty"`
	Key        string         `json:"key,omitempty"`
	// UnchangedSince is a decimal revision, and is set in each write without a sequence number.
	UnchangedSince string `json:"unchangedSince,omitempty"`
	listRequest

	isUnderLease bool // not sent; such a request also works after Store.Close
}

type wireMutation struct {
	Put             *wireChange `json:"put,omitempty"`
	Delete          *wireChange `json:"delete,omitempty"`
	Append          *wireChange `json:"append,omitempty"`
	ExpectedVersion *uint64     `json:"expectedVersion,string,omitempty"`
}

type wireChange struct {
	Key   string `json:"key"`
	Value []byte `json:"value,omitempty"`
}

// encodedSizeMax returns an upper bound for the JSON of the mutations. An escape has six bytes.
func encodedSizeMax(mutations []wireMutation) (size int) {
	for _, mutation := range mutations {
		change := cmp.Or(mutation.Put, mutation.Delete, mutation.Append)
		size += 80 + 6*len(change.Key) + base64.StdEncoding.EncodedLen(len(change.Value))
	}
	return size
}

type writeBatchRequest struct {
	Writes []storeRequest `json:"writes"`

	batch writeBatch // not sent; parallel to Writes
}

type writeResult struct {
	Written *struct {
		Revision uint64 `json:"revision,string"`
	} `json:"written"`
	Failed *wireError `json:"failed"`
}

type storeResponse struct {
	Results       []writeResult
	Revision      uint64 `json:",string"`
	Entry         wireEntry
	Entries       []wireEntry
	NextPageToken string
}

type wireEntry struct {
	Key            string
	Value          []byte
	Version, Token uint64 `json:",string"`
}

type wireError struct {
	Code            enum // a name, but a number in the result of a renewal or of a batched call
	Reason, Message string
	Metadata        map[string]string
	RetryAfter      duration
}

// faultCodes are the status codes after which another attempt can succeed, by name and by number.
var faultCodes = []enum{
	"canceled", "1", "unknown", "2", "deadline_exceeded", "4", "internal", "13", "unavailable", "14", "data_loss", "15",
}

// decode converts the error. It classifies the error by its code and metadata, because a newer server can send a reason
// that this client does not know. An error without a reason becomes OUTCOME_UNKNOWN, or BAD_FIELD if the node could not
// read the request.
func (w *wireError) decode() *Error {
	e := &Error{Reason: w.Reason, Message: w.Message, Metadata: w.Metadata, retryAfter: time.Duration(w.RetryAfter)}
	switch {
	case w.Reason != "":
		e.isUnsettled = w.Metadata["applied"] != "no"
		// A grace period can last for hours, so Acquire retries it only within its wait.
		e.isTransient = slices.Contains(faultCodes, w.Code) || !e.isUnsettled && w.RetryAfter > 0 && w.Reason != "GRACE_PERIOD"
	case w.Code == "out_of_range" || w.Code == "invalid_argument":
		e.Reason = "BAD_FIELD"
	default:
		e.Reason, e.isTimeout = "OUTCOME_UNKNOWN", w.Code == "deadline_exceeded"
	}
	return e
}

func isExclusive(kind enum) bool { return kind == "" || kind == "LEASE_KIND_EXCLUSIVE" }
