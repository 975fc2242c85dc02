package harness

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/integration/cluster"
)

// The exit codes that scripts rely on.
const (
	ExitFailure     = 1
	ExitUsage       = 2
	ExitDenied      = 4
	ExitUnavailable = 5
)

// Place is where one more process is started by hand, on a folder that the test prepares.
type Place struct {
	*cluster.Cluster
	*cluster.Member
	YAML string // of the member
}

// NewPlace makes a place for the member of that name; its data are a copy of a folder, or absent.
func NewPlace(t *testing.T, name, data string) *Place {
	t.Helper()
	dir, err := os.MkdirTemp("", "cs-")
	if err != nil {
		t.Fatal(err)
	}
	p := &Place{
		Cluster: &cluster.Cluster{Dir: dir, Bin: Bin, TrustDomain: TrustDomain},
		Member: &cluster.Member{
			Name: name, Dir: dir, Socket: filepath.Join(dir, "admin.sock"), Address: FreeAddress(t),
			Health: FreeAddress(t),
		},
	}
	t.Cleanup(func() {
		p.Cluster.Close()
		SoundLogs(t, dir)
		if log, err := os.ReadFile(filepath.Join(dir, "log")); err == nil && t.Failed() {
			t.Logf("%s", log)
		}
		os.RemoveAll(dir)
	})
	if data != "" {
		if out, err := exec.Command("cp", "-a", data, p.Data("")).CombinedOutput(); err != nil {
			t.Fatalf("copying %s: %v: %s", data, err, out)
		}
	}
	p.YAML = fmt.Sprintf(
		"version: 1\ntrust_domain: %s\nname: %s\ndata_dir: %s\nlisten: %s\nadmin_socket: %s\nhealth: %s\n",
		TrustDomain, name, p.Data(""), p.Address, p.Socket, p.Health)
	return p
}

// WorldOf is NewWorld, and at its end no process may have panicked or raced.
func WorldOf(t *testing.T, members int, serverYAML string) *World {
	t.Helper()
	w := NewWorld(t, members, serverYAML)
	t.Cleanup(func() { SoundLogs(t, w.Dir) })
	return w
}

// SoundLogs searches the logs for panics and races, because a killed process has no exit code that shows them.
func SoundLogs(t *testing.T, dir string) {
	t.Helper()
	LogsLack(t, dir, "DATA RACE", "panic: ", "fatal error: ")
}

func LogsLack(t *testing.T, dir string, texts ...string) {
	t.Helper()
	for _, pattern := range []string{"log", "*/log"} {
		files, err := filepath.Glob(filepath.Join(dir, pattern))
		if err != nil {
			t.Fatal(err)
		}
		for _, f := range files {
			log, err := os.ReadFile(f)
			if err != nil {
				t.Error(err)
			}
			for _, broken := range texts {
				if i := bytes.Index(log, []byte(broken)); i >= 0 {
					t.Errorf("%s says: %s", f, log[i:min(len(log), i+4000)])
				}
			}
		}
	}
}

func FreeAddress(t *testing.T) string {
	t.Helper()
	a, err := cluster.FreeAddress()
	if err != nil {
		t.Fatal(err)
	}
	return a
}

func (p *Place) Data(name string) string { return filepath.Join(p.Member.Dir, "data", name) }

// Configure writes the member's configuration, with more lines.
func (p *Place) Configure(t *testing.T, more string) {
	t.Helper()
	WriteFile(t, filepath.Join(p.Member.Dir, "server.yaml"), []byte(p.YAML+more))
}

// MustStart starts the member, which must come up.
func (p *Place) MustStart(t *testing.T, ctx context.Context, more string) {
	t.Helper()
	p.Configure(t, more)
	if err := p.RestartMember(ctx, p.Member); err != nil {
		t.Fatal(err)
	}
}

// AllowNewCA writes the configuration of a first member, and lets it create a CA.
func (p *Place) AllowNewCA(t *testing.T, more string) {
	t.Helper()
	p.Configure(t, more)
	if err := p.Cluster.AllowNewCA(t.Context(), p.Member); err != nil {
		t.Fatal(err)
	}
}

// MustCreateCA starts a first member without data, which must come up.
func (p *Place) MustCreateCA(t *testing.T, ctx context.Context, more string) {
	t.Helper()
	p.AllowNewCA(t, more)
	p.MustStart(t, ctx, more)
}

// Refused runs a command that must end by itself, with that code and all those words, and returns what it said.
func (p *Place) Refused(t *testing.T, code int, words []string, argv ...string) string {
	t.Helper()
	var out bytes.Buffer
	argv[0] = filepath.Join(p.Cluster.Bin, argv[0])
	proc, err := p.Cluster.Start(filepath.Base(argv[0]), nil, &out, argv...)
	if err != nil {
		t.Fatal(err)
	}
	select {
	case <-proc.Done():
	case <-time.After(90 * time.Second):
		proc.Kill()
		t.Fatalf("%v started; it said: %s", argv, out.String())
	}
	said := out.String()
	if proc.Code() != code {
		t.Errorf("%v: exit code %d, want %d: %s", argv, proc.Code(), code, said)
	}
	for _, w := range words {
		if !strings.Contains(said, w) {
			t.Errorf("%v: %q is not in what it said: %s", argv, w, said)
		}
	}
	for _, never := range []string{"panic:", "goroutine ", "DATA RACE"} {
		if strings.Contains(said, never) {
			t.Errorf("%v: it said: %s", argv, said)
		}
	}
	return said
}

// NotStarted calls refused with the member's command line.
func (p *Place) NotStarted(t *testing.T, more string, code int, words ...string) string {
	t.Helper()
	p.Configure(t, more)
	return p.Refused(t, code, words, "countersign", "server", "run", "-c", filepath.Join(p.Member.Dir, "server.yaml"))
}

// Entries lists a member's entries by SPIFFE ID.
func (p *Place) Entries(t *testing.T, ctx context.Context) map[string]string {
	t.Helper()
	out, err := p.Member.Admin(ctx, Bin, "entry", "list", "-o", "json")
	if err != nil {
		t.Fatal(err)
	}
	var list struct {
		Entries []struct {
			ID       string
			SPIFFEID string `json:"spiffe_id"`
		}
	}
	if err := json.Unmarshal([]byte(out), &list); err != nil {
		t.Fatal(err)
	}
	got := map[string]string{}
	for _, e := range list.Entries {
		got[e.SPIFFEID] = e.ID
	}
	return got
}

func (p *Place) AgentSocket() string { return filepath.Join(p.Member.Dir, "agent.sock") }

// AgentFile writes an agent's configuration and join token.
func (p *Place) AgentFile(t *testing.T, token string, edit func(string) string) string {
	t.Helper()
	join, file := filepath.Join(p.Member.Dir, "agent-join"), filepath.Join(p.Member.Dir, "agent.yaml")
	WriteFile(t, join, []byte(token))
	yaml := fmt.Sprintf("version: 1\ntrust_domain: %s\nsocket: %s\nstate_dir: none\nkey_file: none\nhealth: %s\n"+
		"attest: {join_token_file: %s}\n", TrustDomain, p.AgentSocket(), p.Health, join)
	if edit != nil {
		yaml = edit(yaml)
	}
	WriteFile(t, file, []byte(yaml))
	return file
}

func (p *Place) AgentRefused(t *testing.T, token string, edit func(string) string, code int, words ...string) string {
	t.Helper()
	said := p.Refused(t, code, words, "countersign-agent", "run", "-c", p.AgentFile(t, token, edit))
	if parsed, err := node.ParseToken(token); err == nil && strings.Contains(said, parsed.Secret) {
		t.Errorf("it said the token's secret: %s", said)
	}
	return said
}

// AgentStarts runs an agent until it is ready.
func (p *Place) AgentStarts(t *testing.T, ctx context.Context, token string) *cluster.Process {
	t.Helper()
	var out bytes.Buffer
	proc, err := p.Cluster.Start("agent", nil, &out, filepath.Join(Bin, "countersign-agent"), "run",
		"-c", p.AgentFile(t, token, nil))
	if err != nil {
		t.Fatal(err)
	}
	UntilReady(t, ctx, proc, p.Health)
	return proc
}
