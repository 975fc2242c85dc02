package downstreams

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/storetest"
)

var (
	td   = spiffeid.RequireTrustDomainFromString("example.org")
	web  = spiffeid.RequireFromPath(td, "/web")
	boss = spiffeid.RequireFromPath(td, "/boss")
)

type cluster struct {
	*storetest.State
	service *Service
	t       *testing.T
}

type alone struct{ peers.Asked }

func (alone) Members() []peers.MemberStatus { return nil }

func newCluster(t *testing.T, name string, level uint32, cfg Config) *cluster {
	state := storetest.New(t, td, level)
	_, err := state.CreateAuthority(t.Context(), identity.Authority{
		ID: name, Kind: identity.AuthorityX509, State: identity.AuthorityActive, Cert: []byte(name),
		PublicKey: []byte(name), SealedKey: []byte("sealed"),
		NotBefore: time.Now(), NotAfter: time.Now().Add(time.Hour),
	})
	state.Must(err)
	cfg.Self = peers.Self{TrustDomain: td, Now: time.Now, Log: slog.New(slog.DiscardHandler)}
	cfg.State, cfg.Cluster, cfg.Ready = state, alone{}, func() error { return nil }
	cfg.Downstreams = func(time.Time) ([]string, bool) { return map[string][]string{"main": {""}}[name], false }
	c := &cluster{State: state, service: New(cfg), t: t}
	go func() { _ = state.Watch(t.Context(), c.service.Apply) }() // until the test ends
	go c.service.RunLeader(t.Context())
	return c
}

// nested returns an upstream and its site. Without the interceptor, the site has the empty ID.
func nested(t *testing.T, siteLevel uint32) (upstream, site *cluster, conn *grpc.ClientConn, recorded *atomic.Int64) {
	upstream, recorded = newCluster(t, "main", store.Level, Config{}), new(atomic.Int64)
	server, listener := grpc.NewServer(), bufconn.Listen(1<<16)
	downstreamv1.RegisterRevocationsServer(server, upstream.service)
	go func() { _ = server.Serve(listener) }() // until the test ends
	t.Cleanup(server.Stop)
	conn, err := grpc.NewClient("passthrough:///main", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return listener.DialContext(ctx)
		}))
	upstream.Must(err)
	t.Cleanup(func() { upstream.Must(conn.Close()) })
	site = newCluster(t, "site", siteLevel, Config{
		Connect:    func(_ context.Context, use func(grpc.ClientConnInterface) error) error { return use(conn) },
		AdminRoles: map[spiffeid.ID]identity.AdminRole{boss: identity.AdminSecurity},
		Enforcers: func(context.Context, uint64) livesvids.Enforcers {
			return livesvids.Enforcers{Agents: 3, Proxies: 1, BehindCount: 1}
		},
		Record: func(_ context.Context, events ...audit.Event) error {
			recorded.Add(int64(len(events)))
			return nil
		},
	})
	return upstream, site, conn, recorded
}

func (c *cluster) block(id spiffeid.ID) {
	_, err := c.Revoke(c.t.Context(), revocation.Earlier(id, time.Now(), time.Minute, time.Hour))
	c.Must(err)
}

// blocks lets no time pass, so nothing that it sees has come by polling.
func (c *cluster) blocks(id spiffeid.ID, want bool, when string) {
	c.t.Helper()
	synctest.Wait()
	if got := c.Revocations().Blocks(id, time.Now()) != nil; got != want {
		c.t.Errorf("%s: %s is blocked = %v, want %v", when, id, got, want)
	}
}

func TestSiteFollows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		upstream, site, _, recorded := nested(t, 5)
		upstream.block(web)
		site.blocks(web, false, "at level 5")
		if all := upstream.service.Enforcement(t.Context(), upstream.Revision()); len(all) != 0 {
			t.Errorf("a site of level 5 answers: %v", all)
		}
		site.Must(site.SetLevel(t.Context(), store.Level))
		site.blocks(web, true, "after the upgrade")
		e := upstream.service.Enforcement(t.Context(), upstream.Revision())[""]
		if e.GetAgents() != 3 || e.GetProxies() != 1 || e.GetBehind() != 1 || recorded.Load() != 1 {
			t.Errorf("answer %v, %d audit records: want 3 agents, 1 proxy, 1 behind, 1 record", e, recorded.Load())
		}

		stale := upstream.Revocations()
		upstream.Must(upstream.DeleteRevocation(t.Context(), web.String()))
		site.blocks(web, false, "after the deletion")
		revision := site.Revision()
		site.Must(site.service.adopt(t.Context(), upstream.ClusterName(), stale))
		if site.Revision() != revision {
			t.Error("the set of a member that lags causes a write")
		}

		site.block(web)
		upstream.blocks(web, false, "at the upstream, after the site's own")
		upstream.block(web)
		upstream.Must(upstream.DeleteRevocation(t.Context(), web.String()))
		site.blocks(web, true, "the site's own, after a deletion at the upstream")
	})
}

func TestSiteRepeatsAFailedWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		upstream, site, _, _ := nested(t, store.Level)
		site.Log.Fail(errors.New("no quorum"))
		upstream.block(web)
		site.blocks(web, false, "without a quorum")
		if e := upstream.service.Enforcement(t.Context(), upstream.Revision())[""]; e != nil {
			t.Errorf("the site confirms what it has not stored: %v", e)
		}
		site.Log.Fail(nil)
		time.Sleep(retryAway)
		site.blocks(web, true, "with a quorum")
	})
}

func TestSiteKeepsItsAdmins(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		upstream, site, _, _ := nested(t, store.Level)
		upstream.block(boss)
		upstream.block(web)
		site.blocks(boss, false, "an admin by configuration")
		site.blocks(web, true, "a workload")
		upstream.service.Stop()
		_, err := site.CreateEntry(t.Context(), time.Now(), identity.Entry{
			ID: "e", SPIFFEID: web.String(), AdminRole: identity.AdminOperator,
			Selectors: []identity.Selector{"k8s:cluster:main", "k8s:ns:ci", "k8s:sa:web"},
		})
		site.Must(err)
		site.blocks(web, false, "made an admin while the upstream is away")
		site.Must(site.DeleteEntry(t.Context(), "e"))
		site.blocks(web, true, "no admin any more")
	})
}

func TestAnswerWithoutAQuestionEndsTheStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		upstream, _, conn, _ := nested(t, 5)
		stream, err := downstreamv1.NewRevocationsClient(conn).Follow(t.Context())
		upstream.Must(err)
		synctest.Wait()
		if e, connected := upstream.service.Enforcement(t.Context(), 1)[""]; e != nil || !connected {
			t.Errorf("a silent site: answer %v, connected %v: want it connected without an answer", e, connected)
		}
		upstream.Must(stream.Send(&downstreamv1.Enforcement{Question: 99}))
		synctest.Wait()
		if all := upstream.service.Enforcement(t.Context(), 1); len(all) != 0 {
			t.Errorf("a site that answers in advance is still connected: %v", all)
		}
	})
}

func (c *cluster) finds(want, when string) {
	c.t.Helper()
	synctest.Wait()
	x, got := &checks.Report{Now: time.Now()}, ""
	c.service.Examine(c.t.Context(), x)
	for _, f := range x.Findings {
		got += f.Severity
	}
	if got != want {
		c.t.Errorf("%s: the check finds %v, want %q", when, x.Findings, want)
	}
}

func TestCheckNamesWhoDoesNotFollow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		upstream, site, _, _ := nested(t, 5)
		time.Sleep(reconnectTime)
		upstream.finds(checks.Notice, "above a site of level 5")
		upstream.block(web)
		upstream.finds(checks.Warning, "with a revocation")
		site.Must(site.SetLevel(t.Context(), store.Level))
		upstream.finds("", "above a site that follows")
		site.finds("", "at a site that follows")
		upstream.service.Stop()
		site.finds(checks.Notice, "while the upstream restarts")
		time.Sleep(reconnectTime)
		site.finds(checks.Warning, "without the upstream")
	})
}

func TestCheckLetsASiteReconnect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		upstream, _, conn, _ := nested(t, 5)
		followFor := func(length time.Duration) {
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			_, err := downstreamv1.NewRevocationsClient(conn).Follow(ctx)
			upstream.Must(err)
			time.Sleep(length)
		}
		upstream.block(web)
		upstream.finds(checks.Notice, "after the member's start")
		for range 2 {
			followFor(reconnectTime)
			upstream.finds(checks.Notice, "while the site restarts")
			time.Sleep(reconnectTime)
			upstream.finds(checks.Warning, "when the site stays away")
		}
		followFor(time.Second)
		upstream.finds(checks.Warning, "after a failed attempt")
		upstream.service.cfg.Cluster = oneDown{}
		upstream.finds(checks.Warning, "while a new member is stuck in its join")
		upstream.service.cfg.Cluster = oneDown{voter: true}
		upstream.finds(checks.Notice, "while another member restarts")
	})
}

type oneDown struct {
	peers.Asked
	voter bool
}

func (o oneDown) Members() []peers.MemberStatus {
	return []peers.MemberStatus{{ID: "down", Voter: o.voter}}
}

func (oneDown) Dial(context.Context, identity.Member) (*grpc.ClientConn, error) {
	return nil, identity.ErrUnavailable
}

func TestSiteAdoptsAgainWhatItHasDeleted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		upstream, site, _, _ := nested(t, store.Level)
		upstream.block(web)
		site.blocks(web, true, "attached")
		upstream.service.Stop()
		site.Must(site.DeleteRevocation(t.Context(), revocation.AdoptedKey(td, web.String())))
		site.blocks(web, false, "detached")
		site.Must(site.service.adopt(t.Context(), upstream.ClusterName(), upstream.Revocations()))
		site.blocks(web, true, "attached again")
	})
}

func TestRepeatedSerialOutranksALostDeletion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		upstream, site, _, _ := nested(t, store.Level)
		stolen := revocation.SVID{ID: web, Serial: revocation.Serial{1}, Own: true}
		revoke := func() revocation.Record {
			r, err := upstream.Revoke(t.Context(), revocation.Record{
				ID: web.String(), Serial: stolen.Serial, CreatedAt: time.Now(), ExpiresAt: time.Now().Add(time.Hour),
			})
			upstream.Must(err)
			synctest.Wait()
			return r
		}
		lost := revoke()
		lost.Deleted, lost.Revision = true, lost.Revision+1
		site.Must(site.service.adopt(t.Context(), upstream.ClusterName(), upstream.Revocations().With(lost)))
		if site.Revocations().Covers(&stolen, time.Now()) != nil {
			t.Fatal("the site has not taken the deletion")
		}
		upstream.Must(upstream.BeginEpoch(t.Context(), epoch.Break{Cause: epoch.Restart, At: time.Now()}))
		again := revoke()
		if site.Revocations().Covers(&stolen, time.Now()) == nil {
			t.Error("the site accepts the SVID after it was revoked again")
		}
		if revoke().Revision != again.Revision {
			t.Error("a second repetition in one epoch changes the record")
		}
	})
}
