package raft

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// TestMain runs more tests at once than there are cores, because they mostly wait for timeouts. The -parallel flag
// overrides this.
func TestMain(m *testing.M) {
	flag.Set("test.parallel", fmt.Sprint(max(8, runtime.GOMAXPROCS(0))))
	m.Run()
}

// patience is how long something that must happen may take on a busy machine.
const patience = 30 * time.Second

// eventually waits for a condition.
func eventually(t testing.TB, what string, ok func() bool) {
	t.Helper()
	tick := time.NewTicker(5 * time.Millisecond)
	defer tick.Stop()
	for end := time.Now().Add(patience); time.Now().Before(end); <-tick.C {
		if ok() {
			return
		}
	}
	t.Fatalf("did not happen within %v: %s", patience, what)
}

// changesAddress is called by tests in which a leader takes over a new address. Hraft 1.8 writes
// followerReplication.peer then, and reads the id out of it without a lock: what it reads is the same id before and
// after, but the race detector rightly complains.
func changesAddress(t testing.TB) {
	if raceDetector {
		t.Skip("hraft races with itself when an address changes")
	}
}

func within(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	t.Cleanup(cancel)
	return ctx
}

// machine is a state machine that remembers every command, in order.
type machine struct {
	mu       sync.Mutex
	State    []string
	Applied  uint64
	entries  []Entry       // what ApplyBatch got, over the life of this value
	restores int           // how often Restore was called
	gate     chan struct{} // if set, each ApplyBatch takes one token
	refuse   string        // stop at this command
}

func (m *machine) ApplyBatch(entries []Entry) [][]byte {
	m.mu.Lock()
	gate := m.gate
	m.mu.Unlock()
	if gate != nil {
		<-gate
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	var out [][]byte
	for _, e := range entries {
		if m.refuse != "" && string(e.Data) == m.refuse {
			break
		}
		m.entries = append(m.entries, e)
		m.State = append(m.State, string(e.Data))
		m.Applied = e.Index
		out = append(out, fmt.Appendf(nil, "done:%s", e.Data))
	}
	return out
}

func (m *machine) Snapshot() (Snapshot, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	b, err := json.Marshal(m)
	return blob(b), err
}

type blob []byte

func (b blob) WriteTo(w io.Writer) (int64, error) { n, err := w.Write(b); return int64(n), err }
func (b blob) Release()                           {}

func (m *machine) Restore(r io.Reader) error {
	var got struct {
		State   []string
		Applied uint64
	}
	if err := json.NewDecoder(r).Decode(&got); err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.State, m.Applied = got.State, got.Applied
	m.restores++
	return nil
}

func (m *machine) AppliedIndex() (uint64, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.Applied, nil
}

func (m *machine) has(cmd string) int {
	m.mu.Lock()
	defer m.mu.Unlock()
	n := 0
	for _, s := range m.State {
		if s == cmd {
			n++
		}
	}
	return n
}

func (m *machine) all() []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return append([]string(nil), m.State...)
}

// network is loopback TCP whose links can be cut.
type network struct {
	host string // on which the members listen

	mu    sync.Mutex
	cut   map[[2]string]bool
	conns map[[2]string][]net.Conn
	names map[string]string // address -> name
	from  map[string]string // local address of a dialed connection -> who dialed
}

var networks atomic.Uint32

// newNetwork gives each network a loopback address of its own where the system has many. A parallel test then cannot
// take the port of a member that is stopped.
func newNetwork() *network {
	host := "127.0.0.1"
	if n := networks.Add(1); runtime.GOOS == "linux" {
		host = fmt.Sprintf("127.1.%d.%d", byte(n>>8), byte(n))
	}
	return &network{
		host: host, cut: map[[2]string]bool{}, conns: map[[2]string][]net.Conn{}, names: map[string]string{},
		from: map[string]string{},
	}
}

func pair(a, b string) [2]string {
	if a > b {
		a, b = b, a
	}
	return [2]string{a, b}
}

// dial connects as TLS between members would: only to the member that is asked for.
func (n *network) dial(from string) func(context.Context, string, string) (net.Conn, error) {
	return func(ctx context.Context, id, address string) (net.Conn, error) {
		var d net.Dialer
		n.mu.Lock() // until the other end can look up who dialed
		defer n.mu.Unlock()
		conn, err := d.DialContext(ctx, "tcp", address)
		if err != nil {
			return nil, err
		}
		p := pair(from, n.names[address])
		if n.cut[p] {
			conn.Close()
			return nil, errors.New("network cut")
		}
		if got := n.names[address]; id != "" && got != id {
			conn.Close()
			return nil, fmt.Errorf("the certificate is that of %q", got)
		}
		n.conns[p] = append(n.conns[p], conn)
		n.from[conn.LocalAddr().String()] = from
		return conn, nil
	}
}

// peer is who is at the other end.
func (n *network) peer(conn net.Conn) string {
	n.mu.Lock()
	defer n.mu.Unlock()
	remote := conn.RemoteAddr().String()
	if name := n.from[remote]; name != "" {
		return name
	}
	return n.names[remote]
}

// set cuts or heals the link between two members.
func (n *network) set(cut bool, a, b string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	p := pair(a, b)
	n.cut[p] = cut
	if cut {
		for _, c := range n.conns[p] {
			c.Close()
		}
		delete(n.conns, p)
	}
}

// member is one node of a test cluster and what survives its restarts.
type member struct {
	*Node
	name    string
	dir     string
	address string
	machine *machine
	cfg     Config
}

type cluster struct {
	t       testing.TB
	net     *network
	members []*member
	tune    func(*Config)
}

func testLog(t testing.TB) *slog.Logger {
	if os.Getenv("RAFT_TEST_LOG") == "" {
		return nil
	}
	return slog.New(slog.NewTextHandler(os.Stderr, nil))
}

// newCluster starts size members, the first bootstrapped, the others joined and voting.
func newCluster(t testing.TB, size int, tune func(*Config)) *cluster {
	t.Helper()
	c := &cluster{t: t, net: newNetwork(), tune: tune}
	for i := range size {
		c.join(fmt.Sprintf("m%d", i+1))
	}
	c.voting(size)
	return c
}

// join makes a new member and adds it to the cluster.
func (c *cluster) join(name string) *member {
	c.t.Helper()
	m := &member{name: name, dir: filepath.Join(c.t.TempDir(), name), machine: &machine{}}
	c.members = append(c.members, m)
	c.start(m, len(c.members) == 1)
	if len(c.members) > 1 {
		c.add(c.members[0], name, m.address)
	}
	return m
}

// add adds a member through another. It retries if a starved machine changes leaders; AddMember is idempotent.
func (c *cluster) add(via *member, name, address string) {
	c.t.Helper()
	err := via.AddMember(within(c.t), name, address)
	for errors.Is(err, ErrUnknownOutcome) {
		err = via.AddMember(within(c.t), name, address)
	}
	if err != nil {
		c.t.Fatal(err)
	}
}

func (c *cluster) voting(want int) {
	c.t.Helper()
	eventually(c.t, fmt.Sprintf("%d voters and one leader that all know", want), func() bool {
		for _, m := range c.members {
			voters, leaders := 0, 0
			for _, o := range m.Members() {
				if o.Voter {
					voters++
				}
				if o.Leader {
					leaders++
				}
			}
			if voters != want || leaders != 1 {
				return false
			}
		}
		return true
	})
}

// start opens a member, at its old address if it had one.
func (c *cluster) start(m *member, bootstrap bool) {
	c.t.Helper()
	if err := c.tryStart(m, bootstrap); err != nil {
		c.t.Fatal(err)
	}
}

func (c *cluster) tryStart(m *member, bootstrap bool) error {
	c.t.Helper()
	address := m.address
	if address == "" {
		address = c.net.host + ":0"
	}
	l, err := net.Listen("tcp", address)
	if err != nil {
		c.t.Fatal(err)
	}
	m.address = l.Addr().String()
	c.net.mu.Lock()
	c.net.names[m.address] = m.name
	c.net.mu.Unlock()
	m.cfg = Config{
		ID: m.name, Address: m.address, Dir: m.dir, Machine: m.machine, Listener: l, Dial: c.net.dial(m.name),
		Peer:      c.net.peer,
		Bootstrap: bootstrap, Log: testLog(c.t), HeartbeatTimeout: 400 * time.Millisecond, LeaderWait: patience,
		StableFor: 200 * time.Millisecond,
	}
	if c.tune != nil {
		c.tune(&m.cfg)
	}
	n, err := Open(m.cfg)
	if err != nil {
		return err
	}
	m.Node = n
	c.t.Cleanup(func() { n.Close() })
	return nil
}

func (c *cluster) leader() *member {
	c.t.Helper()
	var leader *member
	eventually(c.t, "a leader", func() bool {
		for _, m := range c.members {
			if m.IsLeader() {
				leader = m
				return true
			}
		}
		return false
	})
	return leader
}

func (c *cluster) follower() *member {
	leader := c.leader()
	for _, m := range c.members {
		if m != leader {
			return m
		}
	}
	c.t.Fatal("no follower")
	return nil
}

func (c *cluster) others(m *member) []*member {
	var out []*member
	for _, o := range c.members {
		if o != m {
			out = append(out, o)
		}
	}
	return out
}

// isolate cuts or heals all links of a member.
func (c *cluster) isolate(m *member, cut bool) {
	for _, o := range c.others(m) {
		c.net.set(cut, m.name, o.name)
	}
}

// crash stops a member as a kill would: no hand-over, nothing drained.
func (m *member) crash() {
	m.closing.Store(true)
	m.closeOnce.Do(func() { m.closeErr = m.undo() })
}

// propose writes on a member and checks the answer, and that the write can be read there.
func (c *cluster) propose(m *member, cmd string) {
	c.t.Helper()
	got, err := m.Propose(within(c.t), []byte(cmd))
	for errors.Is(err, ErrUnknownOutcome) {
		// A starved machine changes leaders. Behind a barrier the outcome is known.
		if !m.settled(within(c.t)) {
			c.t.Fatalf("%s proposing %q: %v, and no barrier succeeded afterwards", m.name, cmd, err)
		}
		if m.machine.has(cmd) == 1 {
			return
		}
		got, err = m.Propose(within(c.t), []byte(cmd))
	}
	if err != nil {
		c.t.Fatalf("%s proposing %q: %v", m.name, cmd, err)
	}
	if want := "done:" + cmd; string(got) != want {
		c.t.Fatalf("%s proposing %q: answer %q", m.name, cmd, got)
	}
	if n := m.machine.has(cmd); n != 1 {
		c.t.Fatalf("%s sees its own write %q %d times, want once", m.name, cmd, n)
	}
}

// settled waits for a barrier to succeed, and reports whether one did.
func (m *member) settled(ctx context.Context) bool {
	for ctx.Err() == nil {
		if m.Barrier(ctx) == nil {
			return true
		}
	}
	return false
}

// same waits until every running member has the same state, and checks that it holds each of want once.
func (c *cluster) same(want ...string) {
	c.t.Helper()
	eventually(c.t, "the same state everywhere", func() bool {
		first := c.members[0].machine.all()
		for _, m := range c.members {
			got := m.machine.all()
			if len(got) != len(first) {
				return false
			}
			for i := range got {
				if got[i] != first[i] {
					return false
				}
			}
		}
		for _, w := range want {
			if c.members[0].machine.has(w) != 1 {
				return false
			}
		}
		return true
	})
}

// syncBuffer collects log lines.
type syncBuffer struct {
	mu sync.Mutex
	b  bytes.Buffer
}

func (s *syncBuffer) Write(p []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.b.Write(p)
}

func (s *syncBuffer) String() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.b.String()
}

// Barrier returns once this member has applied every write that was acknowledged anywhere before the call.
// Errors are those of Propose; it changes nothing.
func (n *Node) Barrier(ctx context.Context) error {
	a, err := n.ask(ctx, request{kind: kindBarrier})
	if err != nil {
		return fmt.Errorf("catching up with the leader: %w", err)
	}
	return n.WaitApplied(ctx, a.index)
}
