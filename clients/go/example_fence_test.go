package leasehold_test

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net/http"
	"os"

	leasehold "example.com/leasehold/clients/go"
)

// put writes to the Leasehold store, which refuses the token of a lease that has been replaced.
func put(ctx context.Context, lease *leasehold.Lease, key, value string) error {
	body, err := json.Marshal(map[string]any{
		"resource": lease.FencedAs(), "token": fmt.Sprint(lease.Token()),
		"clusterId": lease.ClusterID(), "proof": lease.Proof(),
		"mutations": []any{map[string]any{"put": map[string]any{"key": key, "value": []byte(value)}}},
	})
	if err != nil {
		return err
	}
	url := "http://" + os.Getenv("LEASEHOLD_STORE") + "/leasehold.store.v1.StoreService/Write"
	request, err := http.NewRequestWithContext(ctx, "POST", url, bytes.NewReader(body))
	if err != nil {
		return err
	}
	request.Header.Set("Content-Type", "application/json")
	answer, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	if answer.StatusCode == http.StatusOK {
		return nil
	}
	var refusal struct{ Reason string }
	err = json.NewDecoder(answer.Body).Decode(&refusal)
	return errors.Join(fmt.Errorf("the store answers %s", cmp.Or(refusal.Reason, answer.Status)), err)
}

// The token stops a write that arrives after its lease has ended.
func Example_fencedWrite() {
	ctx := context.Background()
	client, err := leasehold.New(leasehold.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	var leases []*leasehold.Lease
	for _, status := range []string{"running", "done"} {
		work := func(ctx context.Context, lease *leasehold.Lease) error {
			leases = append(leases, lease)
			return put(ctx, lease, "status", status)
		}
		if err := client.Do(ctx, "jobs/export", leasehold.Options{}, work); err != nil {
			log.Fatal(err)
		}
	}
	fmt.Println(put(ctx, leases[0], "status", "late"))
	// Output: the store answers STALE_TOKEN
}
