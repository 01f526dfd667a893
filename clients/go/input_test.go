// The input that the table in tests/conformance cannot reach: fields of Config, reloads, and names in messages.

package leasehold_test

import (
	"crypto/tls"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"testing"
	"time"

	leasehold "example.com/leasehold/clients/go"
)

func TestFieldsOfTheConfigAreReadLikeTheVariables(t *testing.T) {
	client, resource := connect(t, leasehold.Config{}), newResource(t)
	id := acquire(t, client, resource, leasehold.Options{}).Grant().ClusterID
	t.Setenv("LEASEHOLD_CA", "") // IgnoreEnv covers an empty variable too.
	config := leasehold.Config{
		Endpoints: []string{"", "\uFEFFHTTP://" + strings.Join(endpoints(), "/ ,") + ",\r\n"},
		ClusterID: "\u00a0" + id + "\r", IgnoreEnv: true,
	}
	fails(t, errorOf(connect(t, config).Acquire(t.Context(), resource, leasehold.Options{})), "HELD")

	config.Endpoints, config.Stores = []string{"127.0.0.1:1;127.0.0.1:2"}, []string{" , "}
	fails(t, errorOf(leasehold.New(config)), "BAD_FIELD", "Config.Endpoints", "comma")
	fails(t, errorOf(leasehold.NewStore(config)), "BAD_FIELD", "Config.Stores")

	config = leasehold.Config{Endpoints: endpoints(), TLS: &tls.Config{}, BearerFile: write(t, t.TempDir(), "token", "a") + "\r"}
	connect(t, config)
	config.BearerFile = "\r"
	fails(t, errorOf(leasehold.New(config)), "BAD_FIELD", "Config.BearerFile", "empty")
}

func TestAReloadRefusesAPartlyWrittenCAFileAndKeepsTheOldOne(t *testing.T) {
	node, dir := startSecureCluster(t, accepting(), "")
	relay, other := startRelay(t, node), t.TempDir()
	command(t, "certs", other)
	ca := read(t, dir, "ca.pem")
	t.Setenv("LEASEHOLD_CA", write(t, other, "bundle.pem", ca))
	t.Setenv("LEASEHOLD_CERT", dir+"/worker.pem")
	t.Setenv("LEASEHOLD_KEY", dir+"/worker.key")
	var logged syncBuffer
	client := connect(t, leasehold.Config{Endpoints: []string{relay.address}, Logger: slog.New(slog.NewTextHandler(&logged, nil))})

	must(t, os.Rename(write(t, other, "next", read(t, other, "ca.pem")+ca[:len(ca)/2]), other+"/bundle.pem"))
	waitFor(t, "a warning", func() bool { return logged.contains("bundle.pem (LEASEHOLD_CA) has a PEM block that is truncated") })
	must(t, errorOf(client.Get(t.Context(), "a")))
}

func TestANameThatIsNotUTF8IsRefusedInAGrantAndByAnObserver(t *testing.T) {
	t.Parallel()
	store, err := leasehold.NewStore(leasehold.Config{})
	must(t, err)
	defer store.Close()
	fails(t, errorOf(store.FencedBy(leasehold.Grant{FencedAs: "z\xfcrich", Token: 1})), "BAD_FIELD", "UTF-8")
	for _, err := range connect(t, leasehold.Config{}).Observe(t.Context(), "z\xfcrich") {
		fails(t, err, "BAD_FIELD", "UTF-8")
		break
	}
}

func TestANameCannotImitateTheFieldsOfALogLineOrTheWordsOfAnError(t *testing.T) {
	t.Parallel()
	var logged syncBuffer
	client := connect(t, leasehold.Config{Holder: "ann with token 1", Logger: slog.New(slog.NewTextHandler(&logged, nil))})
	name := newResource(t) + `" token=1 `
	lease := acquire(t, client, name, leasehold.Options{MaxHold: time.Millisecond})
	waitFor(t, "the stop notice", func() bool { return logged.contains(fmt.Sprintf("resource=%q token=%d", name, lease.Token())) })
	if expected := fmt.Sprintf("%q with token %d", name, lease.Token()); lease.String() != expected {
		t.Errorf("got %s, expected %s", lease, expected)
	}
	rival, err := connect(t, leasehold.Config{}), error(nil)
	// Retry, because on a busy machine the read of the holder after the wait can time out.
	waitFor(t, "an error with the holder", func() bool {
		_, err = rival.Acquire(t.Context(), name, leasehold.Options{Wait: time.Millisecond})
		fails(t, err, "WAIT_OVER", fmt.Sprintf("%q was not acquired", name))
		return strings.Contains(err.Error(), "held by")
	})
	fails(t, err, "WAIT_OVER", `held by "ann with token 1" with`)
}
