package simulation

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	workloadpb "github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

const (
	siteID         = "spiffe://example.org/site"
	siteWorkloadID = "spiffe://example.org/till"

	taintReachesSite = "a downstream cluster stops trusting a stolen root"
	revokeInBoth     = "revoke at home and at a site"
)

// site is a downstream cluster of home, with one member.
type site struct {
	*cluster
	uplink   *node  // the agent of home beside the member
	socket   string // the address that stands for that agent's socket
	workload *workload
	spare    *node // a second machine, which holds up the site's rotations while it is off
	// adrift is set once home has lost authorities or forced a step. The site may then take a day to follow.
	// followed excuses the one forced step of taintRoot.
	adrift, followed bool
	secondServer     bool // the member also knows one of home's members by its own address; see cluster.renew
}

// siteFaults need a site, and take a round of their own.
var siteFaults = map[string]fault{
	"taint the root above a site": func(w *world, _ *host, _ *rand.Rand) func() {
		return w.taintRoot(false)
	},
	"taint the root above a site that is away": func(w *world, _ *host, _ *rand.Rand) func() {
		return w.taintRoot(true)
	},
	revokeInBoth: func(w *world, _ *host, _ *rand.Rand) func() {
		return w.revokeAtHomeAndSite()
	},
}

func TestSite(t *testing.T) {
	skipUnlessLong(t)
	for name := range siteFaults {
		if name == revokeInBoth { // TestDirected runs it
			continue
		}
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := simulate(t, plan{
				Seed: 1, Latency: time.Millisecond, SnapshotAfter: 8192, Site: true, Favourite: ids[0],
				Rounds: [][]step{{{Name: name}}},
			})
			if r.Seen[name] != 1 {
				t.Fatalf("the schedule did not pass: %s: %s%s\n%s", r.Invariant, r.Failure, r.Stalled,
					strings.Join(r.Events, "\n"))
			}
		})
	}
}

func (w *world) installSite() {
	s := &site{uplink: w.newNode(w.home, "uplink", false), socket: w.newAddress()}
	w.site = s
	member := &workload{node: s.uplink, uid: "unix:uid:900"}
	_, err := w.home.intact().admin().CreateEntry(background, &adminv1.Entry{
		SpiffeId: siteID, Selectors: []string{"agent:id:" + s.uplink.id, member.uid}, Downstream: true,
	})
	w.must(err)
	server, listener := grpc.NewServer(), w.net.Listen(s.socket).ListenPort(socketPort)
	workloadpb.RegisterSpiffeWorkloadAPIServer(server, uplinkSocket{caller: member})
	go func() { _ = server.Serve(listener) }() // until the process ends
	w.sleep(time.Second)                       // for all members to get the entry

	s.cluster = &cluster{w: w, td: w.home.td, balancer: w.newAddress(), upstream: w.home}
	h := s.newHost("s1")
	h.dir, s.members = w.newFolder(h.name), []*host{h}
	h.createCA()
	w.must(w.await(time.Minute, s.checkHealthy))
	s.workload, s.spare = w.newNode(s.cluster, "sn", false).addWorkload(), w.newNode(s.cluster, "spare", false)
	_, err = h.admin().CreateEntry(background,
		&adminv1.Entry{SpiffeId: siteWorkloadID, Selectors: s.workload.selectors})
	w.must(err)
}

// upstreamConfig returns the settings that put a member's cluster below its upstream.
func (c *cluster) upstreamConfig() string {
	if c.company != nil {
		return fmt.Sprintf("ca: {upstream: {disk: {cert_file: %s, key_file: %[1]s.key}}}\n", c.company.file)
	}
	if c.upstream == nil {
		return ""
	}
	servers := []string{net.JoinHostPort(c.upstream.balancer, mainPort)}
	if c.w.site.secondServer {
		servers = append(servers, net.JoinHostPort(c.upstream.members[0].ip, mainPort))
	}
	return fmt.Sprintf("ca: {upstream: {countersign: {servers: ['%s'], socket: %s/uplink.sock}}}\n",
		strings.Join(servers, "', '"), c.w.dir)
}

// uplinkSocket serves the Workload API to the site's member. The real one needs a kernel that names the caller.
type uplinkSocket struct {
	workloadpb.UnimplementedSpiffeWorkloadAPIServer
	caller *workload
}

func (u uplinkSocket) FetchX509SVID(_ *workloadpb.X509SVIDRequest,
	stream grpc.ServerStreamingServer[workloadpb.X509SVIDResponse]) error {
	var r *agentRun
	n := u.caller.node
	n.w.inside(func() { r = n.run })
	if r == nil {
		return errNoAgent
	}
	ctx, cancel := context.WithCancel(stream.Context())
	defer cancel()
	defer context.AfterFunc(r.ctx, cancel)()
	err := r.Updates(ctx, u.caller.attest, func(update *identity.Update) error {
		res := &workloadpb.X509SVIDResponse{}
		for _, s := range update.SVIDs {
			res.Svids = append(res.Svids, &workloadpb.X509SVID{
				SpiffeId: s.ID.String(), X509Svid: slices.Concat(s.Chain...), X509SvidKey: s.Key,
				Bundle: slices.Concat(update.Bundles[n.td].X509...),
			})
		}
		return stream.Send(res)
	})
	return fmt.Errorf("the agent ended the stream: %v", err) // not as cancelled, which clients take for final
}

// taintRoot runs countersign authority taint --now at home while a machine of the site is off. The admin gives a new
// pin to the agents that have missed it, and does nothing at the site's member.
func (w *world) taintRoot(away bool) (undo func()) {
	if w.home.company != nil { // its root stays
		return w.home.taintAged("x509")
	}
	defer w.occupyAdmin()()
	s, a := w.site, w.newAdmin(w.home.intact(), 0)
	w.trouble.force()
	w.must(w.home.readBundle())
	stolen, restart, reconnect := w.home.bundle.X509Authorities[0], w.stopNode(s.spare, false), func() {}
	if away {
		reconnect = all(w.isolate(s.uplink.ip), w.cutOff(s.members[0]))
	}
	_, err := a.taintNow(&adminv1.RotateRequest{
		Kind: "x509", Compromised: a.activeAuthority("x509"), UseDeadline: durationpb.New(15 * time.Second),
	})
	w.must(err)
	isStolen := func(root []byte) bool { return slices.Equal(root, stolen) }
	w.check(available, w.await(failoverTime, func() error {
		if err := w.home.readBundle(); err != nil || slices.ContainsFunc(w.home.bundle.X509Authorities, isStolen) {
			return errors.Join(errors.New("the tainted root is not revoked"), err)
		}
		return nil
	}))
	limit := 30 * time.Second
	if away {
		w.check(reported, w.home.checkReports(siteID, "tainted"))
		reconnect()
		w.must(s.uplink.reinstall())
		limit = recoveryTime
	}
	w.check(taintReachesSite, w.await(limit, func() error {
		w.checkTaints()
		if b := s.workload.bundleOf(s.cluster); b != nil && slices.ContainsFunc(b.X509, isStolen) {
			return errors.New("the site's workload still trusts the revoked root")
		}
		return w.checkSite()
	}))
	s.followed = true
	return func() {
		restart()
		w.must(s.readBundle())
		w.must(s.spare.reinstall())
	}
}

// noteForced is called once in each recovery.
func (s *site) noteForced(forced bool) {
	if s != nil {
		s.adrift, s.followed = s.adrift || (forced && !s.followed), false
	}
}

// checkSite requires that workloads at home and at the site verify each other.
func (w *world) checkSite() error {
	s := w.site
	if s == nil || s.adrift {
		return nil
	}
	theirs := s.workload.bundleOf(s.cluster)
	if theirs == nil {
		return fmt.Errorf("the site's workload has no SVID (last refusal: %v)", s.workload.refusal)
	}
	for _, x := range w.peers(period{from: time.Now().Add(1)}) {
		err := errors.Join(w.verify(x, "the site", theirs), w.verify(s.workload, x.name, x.bundleOf(w.home)))
		if err != nil {
			return err
		}
	}
	return nil
}
