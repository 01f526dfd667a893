package leasehold_test

import (
	"bufio"
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	leasehold "example.com/leasehold/clients/go"
)

// blocks returns the code blocks of a document that are in this language.
func blocks(t *testing.T, document, language string) (found []string) {
	text, err := os.ReadFile(document)
	must(t, err)
	for _, rest := range strings.Split(string(text), "```"+language+"\n")[1:] {
		block, _, _ := strings.Cut(rest, "```")
		found = append(found, block)
	}
	return found
}

// inFreshModule runs a script in a new directory with these files. Returns the directory and the output.
func inFreshModule(t *testing.T, files map[string]string, script string) (string, string) {
	checkout, err := filepath.Abs("../..")
	must(t, err)
	shell := exec.Command("sh", "-ec", `leasehold() { command "$BINARY" "$@"; }`+"\n"+script)
	shell.Dir, shell.Env = t.TempDir(), append(os.Environ(), "CHECKOUT="+checkout, "BINARY="+binary)
	for name, content := range files {
		write(t, shell.Dir, name, content)
	}
	output, err := shell.CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %s", err, output)
	}
	return shell.Dir, string(output)
}

func mainFile(program string) map[string]string { return map[string]string{"main.go": program} }

// metricsTest runs the README's handler for Prometheus.
const metricsTest = `package controller

import (
	"net/http/httptest"
	"regexp"
	"testing"
	"time"

	leasehold "example.com/leasehold/clients/go"
	"example.com/leasehold/clients/go/leaseholdtest"
)

func TestMetricsHaveAllStats(t *testing.T) {
	t.Parallel()
	client := leaseholdtest.Start(t).Client
	expect := func(samples ...string) {
		pattern, page := "^", httptest.NewRecorder()
		for _, sample := range samples {
			pattern += "# TYPE leasehold_client_[a-z_]+(_total counter| gauge)\nleasehold_client_" + sample + "\n"
		}
		if Metrics(client)(page, nil); !regexp.MustCompile(pattern + "$").Match(page.Body.Bytes()) {
			t.Fatalf("got:\n%s", page.Body)
		}
	}
	expect("leases_held 0", "claims_waiting 0", "grants_total 0", "losses_total 0", "failed_renewals_total 0",
		"wait_seconds_total 0", "running_shards 0", "idle_shards 0", "unowned_shards 0", "ready_workers 0")
	if _, err := client.Acquire(t.Context(), "a", leasehold.Options{TTL: time.Hour}); err != nil {
		t.Fatal(err)
	}
	expect("leases_held 1", "claims_waiting 0", "grants_total 1", "losses_total 0", "failed_renewals_total 0",
		"wait_seconds_total [0-9]+[.][0-9]+", "running_shards 0", "idle_shards 0", "unowned_shards 0", "ready_workers 0",
		"min_remaining_seconds 3[0-9]{3}[.0-9]*")
}
`

func TestReadmeTestsPassAndDetectMissingFencing(t *testing.T) {
	t.Parallel()
	files := map[string]string{"metrics_test.go": metricsTest}
	for _, block := range blocks(t, "README.md", "go")[1:] {
		name, _, _ := strings.Cut(strings.TrimPrefix(block, "// "), "\n")
		// pay.go and the lines for FenceFunc need PostgreSQL and its drivers. See tests/system/postgresql.
		if strings.HasSuffix(name, ".go") && name != "pay.go" {
			files[name] = block
		}
	}
	scripts := blocks(t, "README.md", "sh")
	install, _, _ := strings.Cut(scripts[0], "leasehold dev")
	_, output := inFreshModule(t, files, install+scripts[1]+`
		sed -i.old 's|if .* // the fence|if false {|' ledger_test.go
		! go test -vet=off -run Ledger`)
	if !strings.Contains(output, "the old holder has overwritten") {
		t.Errorf("without the fence, the test has failed for another reason: %s", output)
	}
}

func TestEachProgramInTheDocumentsRunsInAFreshModule(t *testing.T) {
	t.Parallel()
	first, script := blocks(t, "README.md", "go")[0], blocks(t, "README.md", "sh")[0]
	if _, output := inFreshModule(t, mainFile(first), script); !strings.Contains(output, "working with token") {
		t.Errorf("the first example has not worked: %s", output)
	}
	install, _, _ := strings.Cut(script, "leasehold dev")
	loops := 0
	for _, document := range []string{"../../docs/clients.md", "../../docs/recipes.md"} {
		for _, program := range blocks(t, document, "go") {
			if strings.Contains(program, "func lead(") {
				dir, _ := inFreshModule(t, mainFile(program), install+"go build -o leader")
				checkLeaderLoop(t, filepath.Join(dir, "leader"))
				loops++
			} else if program != first {
				inFreshModule(t, mainFile(program), install+"go run .")
			}
		}
	}
	if loops != 1 {
		t.Errorf("the documents have %d leader loops", loops)
	}
}

func TestShardsGuideWorkerSavesItsPositionAndExitsOnSIGTERM(t *testing.T) {
	client, _ := begin(t)
	install, _, _ := strings.Cut(blocks(t, "README.md", "sh")[0], "leasehold dev")
	dir, _ := inFreshModule(t, mainFile(blocks(t, "../../docs/shards.md", "go")[0]), install+"go build -o worker")
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	worker := exec.CommandContext(ctx, filepath.Join(dir, "worker"), "a")
	output := &syncBuffer{}
	worker.Stderr = output
	must(t, worker.Start())
	waitFor(t, "a record", func() bool { return output.contains("shard 0: record 0") })
	must(t, worker.Process.Signal(syscall.SIGTERM))
	must(t, worker.Wait())

	store, err := leasehold.NewStore(leasehold.Config{Timeout: testTimeout})
	must(t, err)
	defer store.Close()
	saved, err := store.Get(ctx, "orders#0", "position")
	if must(t, err); saved.Version == 0 || output.contains("shard 0: record "+string(saved.Value)) {
		t.Errorf("the position %q is not after the last record", saved.Value)
	}
	if left, err := client.List(ctx, "orders"); err != nil || len(left) > 0 {
		t.Errorf("the worker has left %v behind (%v)", left, err)
	}
}

// checkLeaderLoop shows that a leader campaigns again after a loss, and that another takes over after SIGTERM.
func checkLeaderLoop(t *testing.T, program string) {
	start := func(address string) (process *exec.Cmd, nextToken func() string) {
		process = exec.CommandContext(t.Context(), program, address)
		output, err := process.StderrPipe()
		must(t, err)
		must(t, process.Start())
		lines := bufio.NewScanner(output)
		return process, func() string {
			for lines.Scan() {
				if _, token, isLeading := strings.Cut(lines.Text(), "leading with token "); isLeading {
					return token
				}
			}
			t.Fatalf("%s has ended: %v", address, process.Wait())
			return ""
		}
	}
	stop := func(process *exec.Cmd) {
		must(t, process.Process.Signal(syscall.SIGTERM))
		must(t, process.Wait())
	}
	a, nextOfA := start("a")
	command(t, "force-release", "services/api", "--token", nextOfA(), "--reason", "a test")
	nextOfA()
	b, nextOfB := start("b")
	stop(a)
	token := nextOfB()
	if leader := command(t, "observe", "services/api", "--first"); !strings.Contains(leader, token) {
		t.Errorf("b leads with %s, but the cluster names %s", token, leader)
	}
	stop(b)
}
