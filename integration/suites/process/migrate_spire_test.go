//go:build integration

package process

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

const movedID = "spiffe://example.org/shop/web"

// TestMigrateFromSPIRE follows docs/migrate/from-spire.md with a real SPIRE server, two of its agents and three
// members. The workloads of both nodes call each other throughout, by mutual TLS and with JWT-SVIDs. They are never
// restarted, and no call may fail.
func TestMigrateFromSPIRE(t *testing.T) {
	harness.Slow(t)
	if os.Getenv("SPIRE_SERVER") == "" || os.Getenv("SPIRE_AGENT") == "" {
		t.Skip("set SPIRE_SERVER and SPIRE_AGENT to the paths of SPIRE's programs, version 1.15")
	}
	harness.TypesManual(t)
	m := newMove(t)
	m.calls("on SPIRE alone")

	other := m.startSPIRE("other.org")
	m.sh.OK("mkdir other && spire-server x509 mint -write other -spiffeID spiffe://other.org/countersign/migration " +
		"-socketPath " + other.socket)
	m.refuses("countersign migrate spire start --spire-svid other --address "+other.address, `trust domain "other.org"`)
	other.Stop()

	m.sh.OK("spire-server entry show -output json > entries.json && countersign import spire -f entries.json " +
		"--parent spiffe://example.org/node=agent:kind:join_token > entries.yaml")
	m.Eventually("the entries", m.runs("countersign apply -f entries.yaml"))
	m.doc("spire-server entry create")
	m.start()
	m.toCountersign(0)
	m.calls("with one node moved")

	// Go back.
	m.refuses("countersign migrate spire abort", "would stop trusting")
	agent := strings.TrimSpace(m.MustAdmin("agent", "list", "-o", "name"))
	m.toSPIRE(0)
	m.places["AGENT-ID"] = agent
	m.doc("countersign agent evict", "countersign migrate spire abort")
	m.calls("after the abort")
	left := m.status().GivenKeys
	for _, k := range left { // what the guide says about SPIRE's bundle
		m.refuses(fmt.Sprintf("spire-server localauthority %s taint -authorityID=%s", k.Kind, k.ID), "Error")
		m.refuses(fmt.Sprintf("spire-server localauthority %s revoke -authorityID=%s", k.Kind, k.ID), "Error")
	}
	if len(left) != 2 || len(m.status().SpireKeys) != 0 {
		t.Fatalf("after the abort: %+v", m.status())
	}

	m.start()
	m.toCountersign(0)
	m.calls("with one node moved again")
	m.rotateSPIRE()
	m.calls("after SPIRE's rotation")

	// Our rotations wait while SPIRE is down, and go on under another leader.
	m.spire.Stop()
	r := &harness.Rotation{World: m.World}
	for _, kind := range []string{"x509", "jwt"} {
		m.MustAdmin("bundle", "rotate", "--kind", kind)
		r.Reaches(kind, "the rotation waits for SPIRE", waitsForSPIRE)
	}
	if s := m.status(); s.Ready || s.Problem == "" {
		t.Errorf("without SPIRE: %+v", s)
	}
	m.refuses("countersign migrate spire finish", "--force")
	m.calls("while SPIRE is down")
	leader := m.Leader(m.Ctx)
	leader.Kill()
	m.launch(m.spire)
	m.must(m.RestartMember(m.Ctx, leader))
	for _, kind := range []string{"x509", "jwt"} {
		r.Reaches(kind, "the rotation's end", harness.Phase("done"))
	}
	m.calls("after our rotation")
	if s := m.status(); len(s.SpireKeys) != 2 || len(s.GivenKeys) != 4 {
		t.Errorf("after both rotations: %+v", s)
	}

	m.refuses("countersign migrate spire finish", "SPIRE still has 2 agents,")
	m.toCountersign(1)
	for _, id := range m.status().SpireAgents {
		m.places["AGENT-ID"] = id
		m.doc("spire-server agent evict")
	}
	m.refuses("countersign migrate spire finish", "may be valid until")
	for len(m.status().FinishWaitsFor) > 0 {
		m.calls("while SPIRE's last SVIDs expire")
	}
	m.doc("countersign migrate spire status", "countersign migrate spire finish")
	m.spire.Stop()
	m.Eventually("workloads have only our keys", func() error {
		return errors.Join(m.bundleSize(0, 1), m.bundleSize(1, 1))
	})
	m.calls("after the finish")
	for _, n := range m.nodes {
		ok, _ := n.client.Seen()
		t.Logf("%d handshakes and %d tokens from this node", ok, n.tokens.Load())
	}
}

// move is the scene of that test.
type move struct {
	*harness.World
	sh     *harness.Terminal
	places map[string]string
	spire  *spireServer
	nodes  [2]*movingNode
}

type spireServer struct {
	*cluster.Process
	dir, address, socket string
}

// movingNode has one socket, which either side's agent serves.
type movingNode struct {
	dir, socket    string
	agent          *cluster.Process
	server, client *harness.EventLog
	tokens         atomic.Int64 // of its workload, that the other node has accepted
}

func newMove(t *testing.T) *move {
	w := harness.NewWorldOf(t, harness.Bin, 3, "x509_ttl: 1m\njwt_ttl: 1m\nmax_staleness: 1m\n",
		func(c *cluster.Cluster) { c.TrustDomain = "example.org" })
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Minute)
	t.Cleanup(cancel)
	w.Ctx = ctx
	m := &move{World: w, places: map[string]string{"5m": "12s"}} // SPIRE's agents sync every five seconds
	harness.DeclarePlaces(t, m.places)
	bin := filepath.Join(w.Dir, "path")
	m.must(os.Mkdir(bin, 0o755))
	m.sh = &harness.Terminal{T: t, Ctx: ctx, Dir: t.TempDir(), Enter: func(f func() error) error { return f() }}
	m.sh.Env = []string{
		"PATH=" + bin + ":" + harness.Bin + ":" + os.Getenv("PATH"), "COUNTERSIGN_ADMIN_SOCKET=" + w.Members[1].Socket,
	}
	m.must(os.WriteFile(filepath.Join(bin, "spire-server"), fmt.Appendf(nil,
		"#!/bin/sh\ncase \"$*\" in *-socketPath*) ;; *) set -- \"$@\" -socketPath %s;; esac\nexec %s \"$@\"\n",
		filepath.Join(w.Dir, "example.org", "api.sock"), os.Getenv("SPIRE_SERVER")), 0o755))
	m.spire = m.startSPIRE("example.org")
	m.places["spire.example.org:8081"] = m.spire.address
	m.sh.OK("spire-server entry create -parentID spiffe://example.org/node -spiffeID " + movedID +
		fmt.Sprint(" -selector unix:uid:", os.Getuid()))
	host, port, _ := net.SplitHostPort(m.spire.address)
	for i := range m.nodes {
		n := &movingNode{dir: filepath.Join(w.Dir, fmt.Sprint("node-", i))}
		m.nodes[i], n.socket = n, filepath.Join(n.dir, "api.sock")
		m.must(os.Mkdir(n.dir, 0o755))
		m.sh.OK("spire-server bundle show > " + n.dir + "/bundle.pem")
		token := strings.Fields(m.sh.OK("spire-server token generate -spiffeID spiffe://example.org/node"))[1]
		harness.WriteFile(t, n.dir+"/agent.conf", fmt.Appendf(nil, `agent {
  trust_domain = "example.org"
  data_dir = "%[1]s/data"
  socket_path = %[2]q
  trust_bundle_path = "%[1]s/bundle.pem"
  server_address = %[3]q
  server_port = %[4]s
  join_token = %[5]q
}
plugins {
  NodeAttestor "join_token" { plugin_data {} }
  KeyManager "disk" { plugin_data { directory = "%[1]s/data" } }
  WorkloadAttestor "unix" { plugin_data {} }
}
`, n.dir, n.socket, host, port, token))
		m.toSPIRE(i)
	}
	for i, n := range m.nodes {
		address := harness.FreeAddress(t)
		n.server = m.workload(i, "-listen", address)
		m.Eventually("the workload listens", func() error {
			c, err := net.Dial("tcp", address)
			if err == nil {
				c.Close()
			}
			return err
		})
		m.nodes[1-i].client = m.workload(1-i, "-dial", address, "-interval", "200ms")
		m.sendTokens(n, m.nodes[1-i])
	}
	return m
}

func (m *move) must(err error) {
	m.T.Helper()
	if err != nil {
		m.T.Fatal(err)
	}
}

// background starts a program whose log is shown if the test fails.
func (m *move) background(dir string, argv ...string) *cluster.Process {
	log, err := os.OpenFile(filepath.Join(dir, "log"), os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	m.must(err)
	m.T.Cleanup(func() { log.Close() })
	p, err := m.Start(filepath.Base(dir), nil, log, argv...)
	m.must(err)
	return p
}

func (m *move) startSPIRE(trustDomain string) *spireServer {
	s := &spireServer{dir: filepath.Join(m.Dir, trustDomain), address: harness.FreeAddress(m.T)}
	s.socket = filepath.Join(s.dir, "api.sock")
	host, port, _ := net.SplitHostPort(s.address)
	m.must(os.Mkdir(s.dir, 0o755))
	harness.WriteFile(m.T, s.dir+"/server.conf", fmt.Appendf(nil, `server {
  trust_domain = %[2]q
  data_dir = %[1]q
  socket_path = %[3]q
  bind_address = %[4]q
  bind_port = %[5]s
  ca_key_type = "rsa-2048"
  default_x509_svid_ttl = "2m"
  default_jwt_svid_ttl = "2m"
  agent_ttl = "1h"
}
plugins {
  DataStore "sql" { plugin_data { database_type = "sqlite3" connection_string = "%[1]s/db" } }
  NodeAttestor "join_token" { plugin_data {} }
  KeyManager "disk" { plugin_data { keys_path = "%[1]s/keys.json" } }
}
`, s.dir, trustDomain, s.socket, host, port))
	m.launch(s)
	return s
}

func (m *move) launch(s *spireServer) {
	s.Process = m.background(s.dir, os.Getenv("SPIRE_SERVER"), "run", "-config", s.dir+"/server.conf")
	m.Eventually("SPIRE's server", m.runs("spire-server healthcheck -socketPath "+s.socket))
}

func (m *move) runs(line string) func() error {
	return func() error {
		_, _, err := m.sh.Run(line)
		return err
	}
}

func (m *move) refuses(line, because string) {
	m.T.Helper()
	if _, said, err := m.sh.Run(line); err == nil || !strings.Contains(said, because) {
		m.T.Fatalf("%s: want a refusal with %q, got %v: %s", line, because, err, said)
	}
}

// doc runs the guide's lines that begin with the texts.
func (m *move) doc(beginnings ...string) {
	m.T.Helper()
	for _, b := range beginnings {
		for _, l := range harness.DutyLines(m.T) {
			if line := l.Text; strings.HasPrefix(line, b) {
				for from, to := range m.places {
					line = strings.ReplaceAll(line, from, to)
				}
				m.sh.OK(line)
			}
		}
	}
}

func (m *move) start() {
	m.doc("mkdir", "spire-server x509 mint", "countersign migrate spire start", "rm ")
}

type migrationStatus struct {
	Ready          bool
	Problem        string
	SpireKeys      []struct{ Kind, ID, State string } `json:"spire_keys"`
	GivenKeys      []struct{ Kind, ID, State string } `json:"given_keys"`
	SpireAgents    []string                           `json:"spire_agents"`
	FinishWaitsFor []string                           `json:"finish_waits_for"`
}

func (m *move) status() (s migrationStatus) {
	harness.ParseJSON(m.T, m.MustAdmin("migrate", "spire", "status", "-o", "json"), &s)
	return s
}

func (m *move) toSPIRE(node int) {
	n := m.nodes[node]
	m.replaceAgent(n, false, func() *cluster.Process {
		return m.background(n.dir, os.Getenv("SPIRE_AGENT"), "run", "-config", n.dir+"/agent.conf")
	})
}

func (m *move) toCountersign(node int) {
	n := m.nodes[node]
	m.replaceAgent(n, true, func() *cluster.Process {
		m.PrepareAgent = func(a *cluster.Agent) error { a.Socket = n.socket; return nil }
		a, err := m.StartAgent(m.Ctx, "")
		m.must(err)
		return a.Process
	})
}

// replaceAgent returns once the node's workloads have SVIDs from the new agent.
func (m *move) replaceAgent(n *movingNode, ours bool, start func() *cluster.Process) {
	if n.agent != nil {
		n.agent.Stop()
	}
	renewed := m.renewal(n)
	n.agent = start()
	m.Eventually("an SVID from the new agent", func() error {
		svid, err := workloadapi.FetchX509SVID(m.Ctx, n.api())
		if err == nil && slices.Contains(svid.Certificates[0].Issuer.Organization, identity.Organization) != ours {
			err = fmt.Errorf("its issuer is %s", svid.Certificates[0].Issuer)
		}
		return err
	})
	renewed()
}

// renewal returns a function that waits until the node's workloads have newer SVIDs than now.
func (m *move) renewal(n *movingNode) func() {
	had := map[*harness.EventLog]int{}
	for _, log := range []*harness.EventLog{n.server, n.client} {
		if log != nil {
			_, had[log] = log.Seen()
		}
	}
	return func() {
		for log, svids := range had {
			log.Wait(m.T, m.Ctx, "a new SVID", func(e *harness.EventLog) bool { return e.SVIDs > svids })
		}
	}
}

func (n *movingNode) api() workloadapi.ClientOption {
	return workloadapi.WithAddr("unix://" + n.socket)
}

func (m *move) workload(node int, args ...string) *harness.EventLog {
	log := harness.NewEventLog()
	_, err := m.Start("workload", []string{"SPIFFE_ENDPOINT_SOCKET=unix://" + m.nodes[node].socket}, log,
		append([]string{filepath.Join(harness.Bin, "workload"), "-peer", movedID}, args...)...)
	m.must(err)
	return log
}

// sendTokens has one node's workload show JWT-SVIDs to the other's, which verifies them by its bundle and also asks its
// agent. While a node has no agent, the sender uses its last token, and the receiver its last bundle.
func (m *move) sendTokens(from, to *movingNode) {
	ctx, cancel := context.WithCancel(m.Ctx)
	bundles, err := workloadapi.NewJWTSource(ctx, workloadapi.WithClientOptions(to.api()))
	m.must(err)
	var wg sync.WaitGroup
	m.T.Cleanup(func() { cancel(); wg.Wait(); bundles.Close() })
	noAgent := func(err error) bool {
		return status.Code(err) == codes.Unavailable || status.Code(err) == codes.Canceled
	}
	wg.Go(func() {
		for token := ""; harness.Pause(ctx, 300*time.Millisecond); from.tokens.Add(1) {
			svid, err := workloadapi.FetchJWTSVID(ctx, jwtsvid.Params{Audience: "shop"}, from.api())
			if err == nil {
				token = svid.Marshal()
			}
			if _, err = jwtsvid.ParseAndValidate(token, bundles, []string{"shop"}); err == nil {
				if _, err = workloadapi.ValidateJWTSVID(ctx, token, "shop", to.api()); noAgent(err) {
					err = nil
				}
			}
			if err != nil && ctx.Err() == nil {
				m.T.Errorf("a token from %s at %s: %v", from.dir, time.Now().Format(time.TimeOnly), err)
			}
		}
	})
}

// calls waits for more calls of each kind in both directions, and ends the test if one has failed so far.
func (m *move) calls(when string) {
	m.T.Helper()
	for _, n := range m.nodes {
		tokens := n.tokens.Load()
		ok, _ := n.client.Seen()
		n.client.Wait(m.T, m.Ctx, "calls "+when, func(e *harness.EventLog) bool {
			return e.Bad > 0 || e.OK > ok+15 && n.tokens.Load() > tokens+5
		})
		if n.client.Failures() > 0 || m.T.Failed() {
			m.T.Fatalf("calls have failed %s: %v", when, n.client.Errors())
		}
	}
	m.T.Logf("%s no failed call %s", time.Now().Format(time.TimeOnly), when)
}

// bundleSize fails unless a node's workloads get that many roots, and as many JWT keys.
func (m *move) bundleSize(node, want int) error {
	td := spiffeid.RequireTrustDomainFromString("example.org")
	roots, err1 := workloadapi.FetchX509Bundles(m.Ctx, m.nodes[node].api())
	keys, err2 := workloadapi.FetchJWTBundles(m.Ctx, m.nodes[node].api())
	if err := errors.Join(err1, err2); err != nil {
		return err
	}
	x, _ := roots.Get(td)
	j, _ := keys.Get(td)
	if len(x.X509Authorities()) != want || len(j.JWTAuthorities()) != want {
		return fmt.Errorf("node %d has %d roots and %d JWT keys: want %d", node, len(x.X509Authorities()),
			len(j.JWTAuthorities()), want)
	}
	return nil
}

// rotateSPIRE forces SPIRE to replace both of its authorities, while node 1 is still on it.
func (m *move) rotateSPIRE() {
	sizes := func(want int) {
		m.Eventually("both nodes' bundles", func() error {
			return errors.Join(m.bundleSize(0, want), m.bundleSize(1, want))
		})
	}
	step := func(name string, ids map[string]string) {
		for kind, id := range ids {
			m.sh.OK(fmt.Sprintf("spire-server localauthority %s %s -authorityID=%s", kind, name, id))
		}
	}
	old, fresh := map[string]string{}, map[string]string{}
	for _, k := range m.status().SpireKeys {
		old[k.Kind] = k.ID
		m.sh.OK("spire-server localauthority " + k.Kind + " prepare")
	}
	sizes(3)
	for _, k := range m.status().SpireKeys {
		if k.ID != old[k.Kind] {
			fresh[k.Kind] = k.ID
		}
	}
	step("activate", fresh)
	step("taint", old)
	m.Eventually("SPIRE replaces what it signed before", func() error {
		svid, err := workloadapi.FetchX509SVID(m.Ctx, m.nodes[1].api())
		if err == nil && fmt.Sprintf("%x", svid.Certificates[0].AuthorityKeyId) != fresh["x509"] {
			err = errors.New("the SVID is under the old root")
		}
		return err
	})
	m.calls("after SPIRE's taint")
	m.calls("before SPIRE's revocation") // its agent renews its own SVID meanwhile
	step("revoke", old)
	sizes(2)
}
