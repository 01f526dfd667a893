package leasehold

import (
	"cmp"
	"encoding/hex"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// A Grant is a token that is passed on to another process, for [Store.FencedBy]. It cannot renew or end its lease, and
// does not know whether the lease is valid. Its JSON is the same in the libraries for all languages.
type Grant struct {
	FencedAs  string `json:"fenced_as"` // see [Lease.FencedAs]
	Token     uint64 `json:"token"`
	ClusterID string `json:"cluster_id"` // the cluster that issued the token; may be empty
	Proof     string `json:"proof"`      // [Lease.Proof] in hex; keep it out of logs
	Shared    bool   `json:"shared"`     // a shared lease allows only reads
}

// Grant returns the data that another process needs to write under this lease.
func (l *Lease) Grant() Grant {
	return Grant{l.fencedAs, l.token, l.clusterID, hex.EncodeToString(l.Proof()), l.options.Shared}
}

func (g Grant) request() storeRequest {
	proof, _ := hex.DecodeString(g.Proof) // FencedBy checks the digits. Elsewhere, the store refuses a damaged proof.
	return storeRequest{Resource: g.FencedAs, Token: g.Token, ClusterID: g.ClusterID, Proof: proof}
}

var slotSuffix = regexp.MustCompile(`#[0-9]+$`)

// GrantFromEnv returns the grant of the "leasehold lock" that runs this process. A script may also set only
// LEASEHOLD_RESOURCE and LEASEHOLD_TOKEN. Without these two, the error has the reason BAD_FIELD.
func GrantFromEnv() (Grant, error) {
	const advice = "; set it, or run this program under `leasehold lock`"
	resource, digits := os.Getenv("LEASEHOLD_RESOURCE"), trim(os.Getenv("LEASEHOLD_TOKEN"))
	if resource == "" {
		return Grant{}, badField("LEASEHOLD_RESOURCE", "empty", "the name of a resource"+advice)
	}
	token, err := strconv.ParseUint(digits, 10, 64)
	if err != nil || token == 0 {
		// The value is not shown, because it may be a bearer token.
		return Grant{}, badField("LEASEHOLD_TOKEN", "not a positive number", "a fencing token"+advice)
	}
	grant := Grant{
		FencedAs: resource, Token: token,
		ClusterID: trim(os.Getenv("LEASEHOLD_CLUSTER_ID")), Proof: trim(os.Getenv("LEASEHOLD_PROOF")),
	}
	if err := cmp.Or(checkText("LEASEHOLD_RESOURCE", resource), checkText("LEASEHOLD_CLUSTER_ID", grant.ClusterID)); err != nil {
		return Grant{}, err
	}
	// Ignore these variables if they are for another resource, because they then come from an outer "leasehold lock".
	if fencedAs := os.Getenv("LEASEHOLD_FENCED_AS"); slotSuffix.ReplaceAllString(fencedAs, "") == resource {
		grant.FencedAs, grant.Shared = fencedAs, os.Getenv("LEASEHOLD_KIND") == "shared"
	}
	return grant, nil
}

// inheritedGrant returns the grant of the innermost "leasehold lock" on this name that encloses the process.
func (c Config) inheritedGrant(fencedAs string) (grant Grant, isFound bool) {
	if c.getenv("LEASEHOLD_TOKEN") == "" {
		return Grant{}, false
	}
	innermost, err := GrantFromEnv()
	if err != nil || innermost.FencedAs == fencedAs {
		return innermost, err == nil
	}
	enclosing, _ := c.lookupEnv("LEASEHOLD_ENCLOSING")
	for _, item := range slices.Backward(strings.Split(enclosing, "\t")) {
		// The fields are SESSION:REQUEST_ID:TOKEN:KIND:PROOF:FENCED_AS.
		if fields := strings.SplitN(item, ":", 6); len(fields) == 6 && fields[5] == fencedAs {
			token, err := strconv.ParseUint(fields[2], 10, 64)
			return Grant{fencedAs, token, innermost.ClusterID, fields[4], fields[3] == "shared"}, err == nil
		}
	}
	return Grant{}, false
}
