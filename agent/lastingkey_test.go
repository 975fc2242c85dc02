package agent

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"

	"countersign.io/countersign/agent/internal/agenttest"
	"countersign.io/countersign/agent/internal/clock"
	"countersign.io/countersign/agent/internal/state"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
)

// records are what the fake members have of agents that join by a token: each token admits one, each agent has one
// lasting key.
type records struct {
	mu     sync.Mutex
	joined map[string]string // agent by secret
	keys   map[string][]byte // by agent
	shown  []string          // kinds of evidence
	lose   int               // answers to a token that are lost, though it is spent
	old    bool              // members know nothing of lasting keys
	told   func(key []byte)  // nil, or called with the key that comes with a token
}

func newRecords() *records { return &records{joined: map[string]string{}, keys: map[string][]byte{}} }

func (r *records) locked(f func()) { r.mu.Lock(); defer r.mu.Unlock(); f() }

func (r *records) attest(stream grpc.BidiStreamingServer[nodev1.AttestRequest, nodev1.AttestResponse],
	b *nodev1.AttestRequest_Begin) (string, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if secret := b.GetJoinToken(); secret != "" {
		r.shown = append(r.shown, "token")
		if r.joined[secret] != "" {
			return "", fmt.Errorf("%w: the token was used: make another one", identity.ErrPrecondition)
		}
		id := fmt.Sprint("spiffe://example.org/countersign/agent/join/", len(r.joined)+1)
		r.joined[secret] = id
		if r.told != nil {
			r.told(b.LastingKey)
		}
		if !r.old {
			r.keys[id] = b.LastingKey
		}
		if r.lose > 0 {
			r.lose--
			return "", fmt.Errorf("%w: the answer is lost", identity.ErrUnavailable)
		}
		return id, nil
	}
	e := b.GetLasting()
	if e == nil || r.old {
		return "", fmt.Errorf("%w: no evidence", identity.ErrInvalid)
	}
	r.shown = append(r.shown, "key")
	challenge := node.Challenge()
	if err := stream.Send(&nodev1.AttestResponse{
		Step: &nodev1.AttestResponse_Challenge{Challenge: challenge},
	}); err != nil {
		return "", err
	}
	req, err := stream.Recv()
	if err != nil {
		return "", err
	}
	id, name := e.GetSpiffeId(), e.GetSpiffeId()
	if secret := e.GetJoinToken(); secret != "" {
		id, name = r.joined[secret], secret
	}
	if err := node.VerifyLasting(e.Key, challenge, b.PublicKey, name, req.GetProof()); err != nil {
		return "", err
	}
	if !bytes.Equal(r.keys[id], e.Key) {
		return "", fmt.Errorf("%w: not on record: make a new join token", identity.ErrUnauthenticated)
	}
	return id, nil
}

// tell sets a member's response to the lasting key that it received.
func (r *records) tell(s *nodev1.AgentSVID, key []byte) {
	if r == nil || len(key) == 0 {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.old {
		return
	}
	if len(r.keys[s.SpiffeId]) == 0 {
		r.keys[s.SpiffeId] = key
	}
	if s.KeyOnRecord = bytes.Equal(r.keys[s.SpiffeId], key); !s.KeyOnRecord {
		s.KeyRefused = "another key is on record: evict the agent"
	}
}

// keeping is an agent's configuration with a key file, and its join token.
func (c *cluster) keeping(t testing.TB) (Config, node.Token) {
	t.Helper()
	if c.records == nil {
		c.records = newRecords()
	}
	cfg := c.config()
	cfg.KeyFile = filepath.Join(t.TempDir(), "data", "agent.key")
	return cfg, must(cfg.Credential.(*joinToken).read())
}

func idOf(t testing.TB, a *running) string {
	t.Helper()
	eventually(t, "ready", func() bool { return a.Ready() == nil })
	return a.Status().ID
}

// rebooted is the configuration of an agent that has nothing but its key file left.
func rebooted(cfg Config) Config {
	cfg.Servers, cfg.Pin = nil, ""
	cfg.Credential = JoinTokens(func() (node.Token, error) { return node.Token{}, fs.ErrNotExist })
	return cfg
}

func TestReturnsByLastingKey(t *testing.T) {
	c := newCluster(t)
	c.member("a")
	cfg, _ := c.keeping(t)
	a := run(t, cfg)
	id := idOf(t, a)
	eventually(t, "the key file written", func() bool { s := a.Status(); return s.LastingKey != nil && *s.LastingKey })
	if len(a.Notes()) != 0 {
		t.Errorf("notes: %v", a.Notes())
	}
	a.halt()
	if !Admitted(cfg.KeyFile) {
		t.Fatal("it does not know that it is on record")
	}
	b := run(t, cfg) // its token is still there
	if got := idOf(t, b); got != id {
		t.Errorf("it came back as %s, not %s", got, id)
	}
	if !b.cache.UsesUnknown(clock.Now()) {
		t.Error("it claims to know what the agent before it handed out")
	}
	b.halt()
	if got := idOf(t, run(t, rebooted(cfg))); got != id {
		t.Errorf("without token, servers and pin it came back as %s, not %s", got, id)
	}
	if got := strings.Join(c.records.shown, " "); got != "token key key" {
		t.Errorf("it showed %s", got)
	}
}

// TestReturnsAfterItsSVID is an agent that runs on while no member is there.
func TestReturnsAfterItsSVID(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		m := c.memoryMember("a")
		c.ownTTL = 2 * time.Second
		cfg, _ := c.keeping(t)
		a := run(t, cfg)
		id := idOf(t, a)
		m.stop()
		eventually(t, "the SVID has ended", func() bool { return time.Now().After(a.own.Load().NotAfter) })
		c.memoryMember("b") // where the agent does not look
		back := c.memoryMember("c")
		a.setMembers([]string{back.addr})
		c.locked(func() { c.ownTTL = time.Hour })
		eventually(t, "let in again", func() bool { return a.Ready() == nil })
		if got := a.Status().ID; got != id {
			t.Errorf("as %s, not %s", got, id)
		}
	})
}

// TestAdmissionWithoutAnswer: the token is spent, and the agent never heard of it.
func TestAdmissionWithoutAnswer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		cfg, token := c.keeping(t)
		c.records.lose = 1
		if got := idOf(t, run(t, cfg)); got != c.records.joined[token.Secret] {
			t.Errorf("it is %s, and not %s", got, c.records.joined[token.Secret])
		}
		// Without a key it is told what the matter is.
		cfg = c.config()
		c.records.lose = 1
		a := run(t, cfg)
		err := <-a.done
		a.done <- err
		if !errors.Is(err, identity.ErrPrecondition) || !strings.Contains(err.Error(), "make another one") {
			t.Errorf("%v", err)
		}
	})
}

// TestTakesNewToken: an agent that cannot come back by itself says what to do, and goes on once that is done.
func TestTakesNewToken(t *testing.T) {
	t.Parallel()
	for name, lose := range map[string]func(*cluster, *Config, string){
		"its record is gone": func(c *cluster, _ *Config, id string) {
			c.records.locked(func() { delete(c.records.keys, id) })
		},
		"its CA pin was given up": func(_ *cluster, cfg *Config, _ string) { cfg.Pin = agenttest.NewCA().Pin() },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t)
				c.memoryMember("a")
				cfg, token := c.keeping(t)
				var mu sync.Mutex
				cfg.Credential = JoinTokens(func() (node.Token, error) {
					mu.Lock()
					defer mu.Unlock()
					return token, nil
				})
				a := run(t, cfg)
				first := idOf(t, a)
				a.halt()
				lose(c, &cfg, first)
				b := run(t, cfg)
				eventually(t, "it says what to do", func() bool {
					err := b.Ready()
					return err != nil && strings.Contains(err.Error(), "new join token")
				})
				secret, _ := node.NewSecret()
				mu.Lock()
				token = node.Token{Secret: secret, Pin: c.ca.Pin(), Addresses: cfg.Servers}
				mu.Unlock()
				if second := idOf(t, b); second != c.records.joined[secret] || second == first {
					t.Errorf("it is %s after %s", second, first)
				}
			})
		})
	}
}

// A connected agent leaves a new token alone, unless the token was made to replace it.
func TestUsesOnlyItsOwnReplacementToken(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		cfg, first := c.keeping(t)
		var token atomic.Pointer[node.Token]
		token.Store(&first)
		cfg.Credential = JoinTokens(func() (node.Token, error) { return *token.Load(), nil })
		a := run(t, cfg)
		old := idOf(t, a)

		for _, replaces := range []string{"", old + "-other", old} {
			secret, _ := node.NewSecret()
			token.Store(&node.Token{Secret: secret, Pin: c.ca.Pin(), Addresses: cfg.Servers, Replaces: replaces})
			time.Sleep(2 * tokenPollInterval)
			synctest.Wait()
			if got := idOf(t, a); (got != old) != (replaces == old) {
				t.Errorf("with a token that replaces %q, the agent %s is now %s", replaces, old, got)
			}
		}
	})
}

// TestKeyGetsOnRecordByRenewal is an agent that was admitted while members knew nothing of lasting keys.
func TestKeyGetsOnRecordByRenewal(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		c.ownTTL = 2 * time.Second
		cfg, _ := c.keeping(t)
		c.records.old = true
		a := run(t, cfg)
		id := idOf(t, a)
		if *a.Status().LastingKey || Admitted(cfg.KeyFile) {
			t.Error("it takes its key for known")
		}
		c.records.locked(func() { c.records.old = false })
		eventually(t, "on record", func() bool { return *a.Status().LastingKey && Admitted(cfg.KeyFile) })
		c.records.locked(func() { c.records.keys[id] = []byte("another") })
		eventually(t, "it says what to do", func() bool {
			n := a.Notes()
			return len(n) == 1 && strings.Contains(n[0], "evict the agent")
		})
		if err := a.Ready(); err != nil {
			t.Errorf("it goes on by its SVID: %v", err)
		}
	})
}

// TestUpgradedAgentTellsItsKeySoon: not only at half of its SVID's life.
func TestUpgradedAgentTellsItsKeySoon(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		cfg, _ := c.keeping(t)
		file := cfg.KeyFile
		cfg.KeyFile, cfg.StateDir = "", memoryDir(t)
		c.ownTTL = 10 * time.Second
		a := run(t, cfg)
		idOf(t, a)
		eventually(t, "its SVID is kept", func() bool { _, err := os.Stat(a.dir.OwnPath()); return err == nil })
		a.halt()
		cfg.KeyFile = file
		b := run(t, cfg)
		if o := b.own.Load(); o != nil && time.Until(o.RenewAt) > 2*time.Second {
			t.Errorf("it waits %v", time.Until(o.RenewAt))
		}
		eventually(t, "on record", func() bool { return Admitted(file) })
	})
}

// TestKeyFileThatCannotBeUsed keeps no agent from starting, and is not written over; nobody is told a key that is not
// kept.
func TestKeyFileThatCannotBeUsed(t *testing.T) {
	c := newCluster(t)
	c.member("a")
	dir := t.TempDir()
	file := func(name, text string, mode os.FileMode) string {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, []byte(text), mode); err != nil {
			t.Fatal(err)
		}
		return path
	}
	used := filepath.Join(dir, "used")
	lock := must(durable.Lock(used + ".lock"))
	defer lock.Close()
	for path, says := range map[string]string{
		filepath.Join(file("plain", "", 0o600), "agent.key"):     "not a directory",
		filepath.Join(dir, "no", "such", "agent.key"):            "no such file",
		file("somebody's", "-----BEGIN PRIVATE KEY-----", 0o600): "somebody's",
		file("empty", "", 0o600):                                 "empty",
		file("loose", "{}", 0o644):                               "chmod 0600",
		file("later", `{"version":2,"key":""}`, 0o600):           "version 2",
		used: "another process",
	} {
		before, _ := os.ReadFile(path)
		cfg, token := c.keeping(t)
		cfg.KeyFile = path
		a := run(t, cfg)
		idOf(t, a)
		if n := a.Notes(); len(n) != 1 || !strings.Contains(n[0], says) || !strings.Contains(n[0], "new join token") ||
			!strings.Contains(n[0], "key_file") {
			t.Errorf("%s: %q", path, n)
		}
		if *a.Status().LastingKey || len(c.records.keys[c.records.joined[token.Secret]]) != 0 {
			t.Errorf("%s: a key is on record that is not kept", path)
		}
		a.halt()
		if after, _ := os.ReadFile(path); !bytes.Equal(before, after) {
			t.Errorf("%s was written over", path)
		}
	}
}

// TestKeyIsKeptBeforeItIsTold, where nobody else can read it.
func TestKeyIsKeptBeforeItIsTold(t *testing.T) {
	c := newCluster(t)
	c.member("a")
	cfg, _ := c.keeping(t)
	var kept []byte
	c.records.told = func([]byte) {
		if _, key, err := state.ReadKeyFile(cfg.KeyFile); err == nil {
			kept = must(identity.LastingKey(&key.PublicKey))
		}
	}
	id := idOf(t, run(t, cfg))
	if len(kept) == 0 || !bytes.Equal(kept, c.records.keys[id]) {
		t.Error("a member was told a key that was not on the disk")
	}
	for path, mode := range map[string]os.FileMode{cfg.KeyFile: 0o600, filepath.Dir(cfg.KeyFile): 0o700} {
		if info, err := os.Stat(path); err != nil || info.Mode().Perm() != mode {
			t.Errorf("%s: %v, %v", path, info, err)
		}
	}
}

// TestRecallOfAnotherCluster: an old key file does not obstruct an agent that was configured for another cluster.
func TestRecallOfAnotherCluster(t *testing.T) {
	c := newCluster(t)
	c.member("a")
	cfg, _ := c.keeping(t)
	a := run(t, cfg)
	idOf(t, a)
	a.halt()
	d := newCluster(t)
	d.member("b")
	next, _ := d.keeping(t)
	next.KeyFile = cfg.KeyFile
	if b := run(t, next); idOf(t, b) == "" || b.before.Load() != nil {
		t.Error("it goes by what it knew of the other cluster")
	}
}

// TestKeyFileMendedLater: a disk that cannot be written at the start may be minutes later, and the key is on record
// soon after.
func TestKeyFileMendedLater(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		cfg, _ := c.keeping(t)
		later := filepath.Join(t.TempDir(), "later")
		cfg.KeyFile = filepath.Join(later, "data", "agent.key")
		a := run(t, cfg)
		idOf(t, a)
		if len(a.Notes()) != 1 {
			t.Errorf("it says %q", a.Notes())
		}
		if err := os.Mkdir(later, 0o755); err != nil {
			t.Fatal(err)
		}
		time.Sleep(state.RetryKeyFile + keySoon + time.Second)
		synctest.Wait()
		if !*a.Status().LastingKey || len(a.Notes()) != 0 || !Admitted(cfg.KeyFile) {
			t.Errorf("%v, %q", *a.Status().LastingKey, a.Notes())
		}
	})
}

// TestReturnsFromReadOnlyDisk: a file system that an error has made read-only still has the key.
func TestReturnsFromReadOnlyDisk(t *testing.T) {
	c := newCluster(t)
	c.member("a")
	cfg, _ := c.keeping(t)
	a := run(t, cfg)
	id := idOf(t, a)
	a.halt()
	dir := filepath.Dir(cfg.KeyFile)
	if err := unix.Mount(dir, dir, "", unix.MS_BIND, ""); err != nil {
		t.Skipf("needs root: %v", err)
	}
	t.Cleanup(func() { _ = unix.Unmount(dir, unix.MNT_DETACH) })
	if err := unix.Mount("", dir, "", unix.MS_BIND|unix.MS_REMOUNT|unix.MS_RDONLY, ""); err != nil {
		t.Fatal(err)
	}
	b := run(t, rebooted(cfg))
	if again := idOf(t, b); again != id {
		t.Errorf("it came back as %s, not %s", again, id)
	}
	b.halt()
}
