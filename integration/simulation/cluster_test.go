package simulation

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/peercred"
	"countersign.io/countersign/internal/testing/simnet"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/member"
	"countersign.io/countersign/server/member/firststart"
	"countersign.io/countersign/server/member/simulated"
	"countersign.io/countersign/server/secrets/databases"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/featurelevel"
)

// The lifetimes are scaled so that a rotation takes two minutes, and a failover still fits into half an SVID's life.
const (
	x509TTL      = 90 * time.Second
	jwtTTL       = 60 * time.Second
	maxStaleness = 30 * time.Second
	refreshHint  = 5 * time.Second
	callTimeout  = 5 * time.Second

	members = 3

	homeDomain    = "example.org"
	partnerDomain = "partner.example"

	socketPort = 1 // stands for the admin socket
	mainPort   = "8443"
	publicPort = "8444"
	vaultPort  = "8200"
	acmePort   = "9443"
)

// cluster is the members of one trust domain.
type cluster struct {
	w        *world
	td       spiffeid.TrustDomain
	members  []*host
	upstream *cluster   // may be nil
	company  *companyCA // may be nil
	balancer string     // an address that leads to any member
	// bundle is the one that the admin has read last.
	bundle     *workloadv1.Bundle
	bundleRead time.Time
	published  *workloadv1.Bundle // with the highest sequence that the simulation has seen
}

// host is the machine of a member.
type host struct {
	*cluster
	name, ip, dir string
	level         uint32
	clock         machineClock
	log           *logPipe
	process       *process // nil while it is down
	keptDown      int      // by so many faults
	lost          bool     // the admin has to replace it
	ended         error    // why it last ended by itself
}

// process is one run of a member.
type process struct {
	net      *simnet.Host
	stop     context.CancelFunc
	socket   *grpc.ClientConn
	stopping bool // in an orderly way, which takes time
}

func (w *world) newCluster(domain, prefix string, size int) *cluster {
	c := &cluster{w: w, td: spiffeid.RequireTrustDomainFromString(domain), balancer: w.newAddress()}
	if w.plan.Company && domain == homeDomain {
		c.company = w.newCompanyCA()
	}
	for i := range size {
		h := c.newHost(fmt.Sprint(prefix, i+1))
		h.dir, h.lost = w.newFolder(h.name), i > 0
		if w.plan.OldLevel && domain == homeDomain {
			h.level = max(h.level-1, featurelevel.Oldest)
		}
		c.members = append(c.members, h)
	}
	c.members[0].createCA()
	w.must(w.await(time.Minute, c.joinLost))
	return c
}

func (c *cluster) newHost(name string) *host {
	return &host{cluster: c, name: name, ip: c.w.newAddress(), level: store.Level, log: c.w.newLogPipe(name)}
}

func (h *host) dataDir() string { return filepath.Join(h.dir, "data") }

// createCA starts a first member with the grant that "server allow-new-ca" writes.
func (h *host) createCA() {
	h.w.must(os.MkdirAll(h.dataDir(), 0o700))
	h.w.must(firststart.Write(h.dataDir(), firststart.Note{State: firststart.Forced, At: time.Now()}))
	h.start()
}

func (h *host) config() *config.Server {
	text := fmt.Sprintf(`version: 1
trust_domain: %[1]s
name: %[2]s
listen: %[3]s:%[4]s
advertise: %[3]s:%[4]s
data_dir: %[5]s/data
admin_socket: %[5]s/admin.sock
x509_ttl: %[6]v
jwt_ttl: %[7]v
max_staleness: %[8]v
federation: {refresh_hint: %[9]v}
public: {listen: '%[3]s:%[10]s', url: 'https://%[11]s:%[10]s'}
oidc: {off: true}
vault_api: {listen: '%[3]s:%[12]s', cert_file: %[13]s/web.pem, key_file: %[13]s/web.key}
x509pop: {ca_file: %[13]s/nodes.pem}
backup: {key: 'file:%[13]s/backup.key'}
audit: {file: {reserve: 1MiB}}
`, h.td, h.name, h.ip, mainPort, h.dir, x509TTL, jwtTTL, maxStaleness, refreshHint, publicPort, h.balancer, vaultPort,
		h.w.dir) + h.upstreamConfig()
	if h.w.plan.has(accounts) {
		text += fmt.Sprintf("acme_server: {listen: '%s:%s', url: 'https://%s:%[2]s'}\n", h.ip, acmePort, h.balancer)
	}
	if _, err := os.Stat(filepath.Join(h.dir, "token")); err == nil {
		text += "join_token_file: " + filepath.Join(h.dir, "token")
	}
	c, err := config.ParseServer(h.name, []byte(text))
	h.w.must(err)
	return c
}

// operatorsSocket makes every caller the member's own user.
type operatorsSocket struct{ net.Listener }

func (l operatorsSocket) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	return peercred.Simulated{Conn: c, Peer: unix.Ucred{Uid: uint32(os.Geteuid())}}, err
}

// start starts the member unless it runs, or is kept down. If it ends, it is started again, as by a service manager.
func (h *host) start() {
	if h.process != nil || h.keptDown > 0 {
		return
	}
	w, p, ip, dir := h.w, &process{net: h.w.net.Listen(h.ip)}, h.ip, h.dir
	ctx := simulated.On(context.Background(), &simulated.Machine{
		Listen: func(_, address string) (net.Listener, error) {
			at, err := netip.ParseAddrPort(address)
			return p.net.ListenPort(int(at.Port())), err
		},
		ListenAdmin: func(string) (net.Listener, error) { return operatorsSocket{p.net.ListenPort(socketPort)}, nil },
		Dial: func(ctx context.Context, network, to string) (net.Conn, error) {
			if network == "unix" {
				return p.net.DialPort(ctx, w.site.socket, socketPort)
			}
			return w.dial(ctx, p.net, to)
		},
		Now:    h.clock.now,
		Uptime: func() time.Duration { return time.Since(epoch) },
		OpenDatabase: func(ctx context.Context, _ dblogin.Target, password string) (databases.Session, error) {
			return w.openDatabase(ctx, p.net, password)
		},
		Level: h.level, SnapshotAfter: w.plan.SnapshotAfter,
	})
	if h.company != nil {
		simulated.MachineOf(ctx).Upstream = h.company
	}
	ctx, p.stop = context.WithCancel(ctx)
	p.socket = w.connect(func(ctx context.Context) (net.Conn, error) { return p.net.DialPort(ctx, ip, socketPort) })
	h.process, h.ended = p, nil
	c, log := h.config(), h.log.newLog()
	w.spawn(func() {
		var err error
		w.outside(func() { err = member.Run(ctx, c, member.Options{Version: "dev", Log: log.Log, Level: log}) })
		if h.process != p { // it has crashed, and a copy has taken its folder's place
			os.RemoveAll(dir)
			return
		}
		w.notef("%s has ended: %v", h.name, err)
		h.process, h.ended = nil, err
		p.kill(false)
		if w.sleep(2 * time.Second); !h.lost {
			h.start()
		}
	})
}

func (p *process) kill(powerLoss bool) {
	p.net.Kill(powerLoss)
	p.stop()
	go p.socket.Close()
}

// crash ends a member at once. Its next run gets a copy of the folder as it is now, so that nothing counts that the old
// goroutines still write.
func (h *host) crash(powerLoss bool) {
	h.w.freeze()
	if p := h.process; p != nil {
		h.process, h.dir = nil, h.w.copyFolder(h.dir, h.name)
		p.kill(powerLoss)
	}
}

// replaceDisk gives a member that is down another folder. The audit log on the old one is verified and kept.
func (h *host) replaceDisk(dir string) {
	h.w.collectAudit(h)
	h.dir = dir
}

// connect returns a client whose calls give up the turn, and time out.
func (w *world) connect(dial func(context.Context) (net.Conn, error)) *grpc.ClientConn {
	conn, err := grpc.NewClient("passthrough:///member", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return dial(ctx) }),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: time.Second, Multiplier: 1, MaxDelay: time.Second},
			MinConnectTimeout: callTimeout,
		}),
		grpc.WithUnaryInterceptor(func(ctx context.Context, method string, req, res any, conn *grpc.ClientConn,
			invoke grpc.UnaryInvoker, options ...grpc.CallOption) (err error) {
			if _, ok := ctx.Deadline(); !ok {
				var cancel context.CancelFunc
				ctx, cancel = context.WithTimeout(ctx, callTimeout)
				defer cancel()
			}
			w.outside(func() { err = invoke(ctx, method, req, res, conn, options...) })
			return err
		}))
	w.must(err)
	return conn
}

var errDown = status.Error(codes.Unavailable, "the member is down")

// Invoke calls the member on its admin socket.
func (h *host) Invoke(ctx context.Context, method string, req, res any, options ...grpc.CallOption) error {
	if h.process == nil {
		return errDown
	}
	return h.process.socket.Invoke(ctx, method, req, res, options...)
}

// NewStream returns a stream that must be used outside the turn.
func (h *host) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string,
	options ...grpc.CallOption) (s grpc.ClientStream, err error) {
	p := h.process
	if p == nil {
		return nil, errDown
	}
	h.w.outside(func() { s, err = p.socket.NewStream(ctx, desc, method, options...) })
	return s, err
}

func (h *host) admin() adminv1.AdminClient { return adminv1.NewAdminClient(h) }

// background is the context of calls that callTimeout limits.
var background = context.Background()

// leader returns a member that believes that it leads, or nil.
func (c *cluster) leader() *host {
	ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(background, rpc.MetadataStale, "true"),
		time.Second)
	defer cancel()
	for _, h := range c.members {
		if s, _ := h.admin().Status(ctx, &adminv1.Empty{}); s.GetLeaderId() == h.name {
			return h
		}
	}
	return nil
}

// intact returns a member that is not lost.
func (c *cluster) intact() *host {
	return c.members[slices.IndexFunc(c.members, func(h *host) bool { return !h.lost })]
}

func (c *cluster) readBundle() error {
	began := time.Now()
	res, err := c.intact().admin().GetBundle(background, &adminv1.Empty{})
	if err == nil {
		c.bundle, c.bundleRead = res.Bundle, began
		c.w.ledger.addRoots(res.Bundle.X509Authorities)
	}
	return err
}

// joinLost replaces the lost members as docs/operate/cluster.md says, and returns nil once all members vote and are
// healthy.
func (c *cluster) joinLost() error {
	at := c.intact().admin()
	for _, h := range c.members {
		if !h.lost {
			continue
		}
		h.crash(false)
		s, err := at.ClusterStatus(background, &adminv1.Empty{})
		if slices.ContainsFunc(s.GetMembers(), func(m *adminv1.ClusterStatusResponse_Member) bool {
			return m.Id == h.name
		}) {
			_, err = at.RemoveMember(background, &adminv1.NameRequest{Name: h.name})
		}
		if err != nil {
			return fmt.Errorf("removing %s: %w", h.name, err)
		}
		token, err := at.CreateToken(background, &adminv1.CreateTokenRequest{Purpose: identity.JoinServer})
		if err != nil {
			return fmt.Errorf("making a token for %s: %w", h.name, err)
		}
		c.w.notef("%s joins with an empty folder", h.name)
		h.replaceDisk(c.w.newFolder(h.name))
		c.w.writeFile(filepath.Join(h.dir, "token"), []byte(token.Token))
		h.lost, h.level = false, max(h.level, s.Level, c.commonLevel())
		h.start()
		c.w.sleep(time.Second)
	}
	return c.checkHealthy()
}

// commonLevel returns the level that the cluster can rise to without its lost members.
func (c *cluster) commonLevel() uint32 {
	level := uint32(store.Level)
	for _, h := range c.members {
		if !h.lost {
			level = min(level, h.level)
		}
	}
	return level
}

func (c *cluster) checkHealthy() error {
	for _, h := range c.members {
		if h.process != nil && h.process.stopping {
			return fmt.Errorf("%s is still stopping", h.name)
		}
		s, err := h.admin().ClusterStatus(background, &adminv1.Empty{})
		if err != nil {
			return fmt.Errorf("%s gives no status: %w", h.name, errors.Join(err, h.ended))
		}
		var problems []string
		for _, m := range s.Members {
			if !m.Healthy || !m.Voter || !m.Issuing {
				problems = append(problems, fmt.Sprintf("%s (voter: %t) %s %s", m.Id, m.Voter, m.UnhealthyBecause,
					m.NotIssuingBecause))
			}
		}
		if !s.Healthy || len(s.Members) != len(c.members) || len(problems) > 0 {
			return fmt.Errorf("the cluster has %d members, and is not healthy for %s: %s", len(s.Members), h.name,
				strings.Join(problems, "; "))
		}
	}
	return nil
}

// findings returns the warnings and errors of countersign check at the running members.
func (c *cluster) findings() (all []string) {
	for _, h := range c.members {
		ctx, cancel := context.WithTimeout(background, time.Minute)
		res, _ := adminv1.NewCheckupClient(h).Examine(ctx, &adminv1.ExamineRequest{})
		cancel()
		for _, f := range res.GetFindings() {
			if text := f.Check + ": " + f.Where + ": " + f.What; f.Severity != "notice" && !slices.Contains(all, text) {
				all = append(all, text)
			}
		}
	}
	return all
}

// checkReports fails unless a finding contains all the words.
func (c *cluster) checkReports(words ...string) error {
	all := c.findings()
	if slices.ContainsFunc(all, func(finding string) bool {
		return !slices.ContainsFunc(words, func(word string) bool { return !strings.Contains(finding, word) })
	}) {
		return nil
	}
	return fmt.Errorf("check reports nothing with %q, only %q", words, all)
}

func (h *host) index() int { return slices.Index(h.members, h) }
