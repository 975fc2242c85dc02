//go:build integration

package integration

import (
	"bytes"
	"compress/gzip"
	"context"
	"crypto/rand"
	"encoding/base64"
	"encoding/hex"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/integration/cluster"
)

// shopID is the identity of the tests' processes in a broker.
const shopID = "spiffe://example.org/ns/shop/sa/web"

// broker is a world in the documents' trust domain, with an agent at which the test's processes are shopID. When the
// test ends, every value that value made up is searched for in all files of the members and the agent.
type broker struct {
	*world
	a      *cluster.Agent
	entry  string
	home   string // where commands run; it may hold plaintext
	client secretv1.SecretsClient
	values []string
	began  time.Time // when all members ran
}

func newBroker(t *testing.T, from string, members int, yaml string, edits ...func(*cluster.Cluster)) *broker {
	t.Helper()
	b := &broker{home: t.TempDir(), world: newWorldOf(t, from, members, yaml+"log: {level: debug}\n",
		append(edits, func(c *cluster.Cluster) {
			c.TrustDomain, c.AgentYAML = "example.org", "log: {level: debug}\n"
		})...)}
	b.entry = b.createEntry(append(uidSelectors(), "--id", shopID)...)
	b.Bin, b.began = bin, time.Now()
	b.use(b.agent())
	t.Cleanup(func() {
		soundLogs(t, b.Dir)
		b.noPlaintextBelow(b.Dir)
		for _, a := range b.Agents {
			b.noPlaintextBelow(cluster.StateDir(b.Dir, a.Name))
		}
	})
	return b
}

// use makes an agent the one that commands and calls go to.
func (b *broker) use(a *cluster.Agent) {
	conn, err := grpc.NewClient(a.Endpoint(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		b.t.Fatal(err)
	}
	b.t.Cleanup(func() { conn.Close() })
	b.a, b.client = a, secretv1.NewSecretsClient(conn)
}

// in makes the broker report to a subtest, until the returned function is called.
func (b *broker) in(t *testing.T) func() {
	outer := b.t
	b.t = t
	return func() { b.t = outer }
}

// value makes up a value that must not be found anywhere.
func (b *broker) value() string {
	v := "plain" + rand.Text()
	b.values = append(b.values, v)
	return v
}

// command is a line of the shell, for an operator at a member's socket who is also a workload of the agent.
func (b *broker) command(m *cluster.Member, line string) *exec.Cmd {
	cmd := exec.CommandContext(b.ctx, "bash", "-o", "pipefail", "-c", line)
	cmd.Dir, cmd.WaitDelay = b.home, time.Second
	cmd.Env = append(os.Environ(), "PATH="+bin+":"+os.Getenv("PATH"), "HOME="+b.home,
		"COUNTERSIGN_ADMIN_SOCKET="+m.Socket, "SPIFFE_ENDPOINT_SOCKET="+b.a.Endpoint())
	return cmd
}

func (b *broker) shAt(m *cluster.Member, line string) (string, error) {
	var out, errs bytes.Buffer
	cmd := b.command(m, line)
	cmd.Stdout, cmd.Stderr = &out, &errs
	err := cmd.Run()
	b.noPlaintext("the standard error of a command", errs.Bytes())
	if err != nil {
		err = fmt.Errorf("%s: %w: %s", line, err, errs.String())
	}
	return out.String(), err
}

// sh runs a line that must succeed.
func (b *broker) sh(format string, args ...any) string {
	b.t.Helper()
	out, err := b.shAt(b.Members[0], fmt.Sprintf(format, args...))
	if err != nil {
		b.t.Fatal(err)
	}
	return out
}

// refused runs a line that must fail, print nothing, and give a reason that matches.
func (b *broker) refused(line, reason string) {
	b.t.Helper()
	if err := b.isRefused(line, reason); err != nil {
		b.t.Error(err)
	}
}

func (b *broker) isRefused(line, reason string) error {
	out, err := b.shAt(b.Members[0], line)
	if err == nil || out != "" || !regexp.MustCompile(reason).MatchString(strings.TrimPrefix(err.Error(), line)) {
		return fmt.Errorf("%s printed %q, and should be refused with %q: %v", line, out, reason, err)
	}
	return nil
}

// put stores a new value and returns it.
func (b *broker) put(name string, flags ...string) string {
	b.t.Helper()
	v := b.value()
	b.sh("printf %s | countersign secret put %s %s", v, name, strings.Join(flags, " "))
	return v
}

func (b *broker) allow(prefix, can string) {
	b.t.Helper()
	b.sh("countersign secret policy set %s --id 'spiffe://example.org/ns/shop/*' --can %s", prefix, can)
}

func (b *broker) asWorkload() context.Context {
	return metadata.AppendToOutgoingContext(b.ctx, "workload.spiffe.io", "true")
}

// get reads a secret at the agent's socket.
func (b *broker) get(name string) (string, error) { return b.getVersion(name, 0) }

// getVersion asks a member in any case. For version 0 the agent may fall back on what the workload was given before.
func (b *broker) getVersion(name string, version uint64) (string, error) {
	ctx, cancel := context.WithTimeout(b.asWorkload(), 5*time.Second)
	defer cancel()
	s, err := b.client.Get(ctx, &secretv1.GetRequest{Name: name, Version: version})
	return string(s.GetValue()), err
}

// reads waits until the workload gets a value, since the agent's member may be behind the one that took the write.
func (b *broker) reads(name, want string) {
	b.t.Helper()
	b.eventually("the workload reads "+name, func() error {
		got, err := b.get(name)
		if err == nil && got != want {
			err = fmt.Errorf("got %q, want %q", got, want)
		}
		return err
	})
}

// follow opens a stream. The function that it returns waits for a value, or with "" for a withdrawal, whose reason it
// returns.
func (b *broker) follow(name string) func(want string) string {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(b.asWorkload(), time.Minute)
	b.t.Cleanup(cancel)
	stream, err := b.client.Watch(ctx, &secretv1.WatchRequest{Names: []string{name}})
	if err != nil {
		b.t.Fatal(err)
	}
	return func(want string) string {
		b.t.Helper()
		for {
			u, err := stream.Recv()
			if err != nil {
				b.t.Fatalf("waiting for %q of %s: %v", want, name, err)
			}
			if string(u.GetSecret().GetValue()) == want {
				return u.GetWithdrawn().GetMessage()
			}
		}
	}
}

// spellings are the forms in which a leaked value could appear. Its base64 depends on its offset modulo three, and at
// both ends on its neighbours.
func spellings(value string) []string {
	out := []string{value, hex.EncodeToString([]byte(value)), fmt.Sprintf("%X", value)}
	for skip := range 3 {
		whole := value[skip:][:(len(value)-skip)/3*3]
		out = append(out, base64.StdEncoding.EncodeToString([]byte(whole)),
			base64.URLEncoding.EncodeToString([]byte(whole)))
	}
	return out
}

// leak returns the first spelling of a value that the data has, also behind gzip.
func (b *broker) leak(data []byte) string {
	if z, err := gzip.NewReader(bytes.NewReader(data)); err == nil {
		data, _ = io.ReadAll(z) // a file that is being written ends early
	}
	for _, v := range b.values {
		for _, s := range spellings(v) {
			if bytes.Contains(data, []byte(s)) {
				return s
			}
		}
	}
	return ""
}

func (b *broker) noPlaintext(where string, data []byte) {
	if s := b.leak(data); s != "" {
		b.t.Errorf("%s has a secret's value, as %s", where, s)
	}
}

func (b *broker) noPlaintextBelow(dir string) {
	_ = filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		var data []byte
		if err == nil && d.Type().IsRegular() {
			data, err = os.ReadFile(path)
		}
		if err != nil && !os.IsNotExist(err) { // running processes remove files
			b.t.Error(err)
		}
		b.noPlaintext(path, data)
		return nil
	})
}
