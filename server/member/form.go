package member

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/failover"
	"countersign.io/countersign/internal/network/resolve"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/calls/mtls"
	"countersign.io/countersign/server/member/backups"
	"countersign.io/countersign/server/member/datadir"
	"countersign.io/countersign/store"
)

const (
	minFormRetry = 500 * time.Millisecond
	maxFormRetry = 5 * time.Second
	peerTimeout  = 3 * time.Second // to find out who is at an address
	// restoreQuiet is how long nobody must have answered before a backup is restored: pods that start together open
	// their ports within seconds.
	restoreQuiet = 15 * time.Second
	// formGrace is how long a pod waits for the others without a warning.
	formGrace = time.Minute
	// maxPeers is how many of the StatefulSet's pods are looked for: the replicas are not known here, and nobody runs
	// more members.
	maxPeers = 16
)

// formHome is the part of *kube.Home by which a member without data finds out what to do.
type formHome interface {
	CheckOwn(name string) error
	Bundle(ctx context.Context) (*kube.PublishedBundle, error)
	ConfigMapName() string
	FindPublished(ctx context.Context, trustDomain string) (string, error)
}

// former decides whether a StatefulSet pod without data starts the cluster or joins it. Pod 0 starts a cluster if the
// bundle's ConfigMap is absent and nothing else shows an earlier CA. If the ConfigMap exists, the pod joins.
type former struct {
	c       *config.Server
	td      spiffeid.TrustDomain
	home    formHome
	guard   newCAGuard
	token   func() ([]byte, error) // this pod's own, for the members
	log     *slog.Logger
	version string
	retry   time.Duration // if set, a fixed delay between attempts
	// dial opens connections to peers; nil: TCP.
	dial   func(ctx context.Context, address string) (net.Conn, error)
	dialer resolve.Dialer

	why atomic.Pointer[string] // it is still waiting, for /ready

	began time.Time
	quiet time.Duration // restoreQuiet, but in tests
}

func newFormer(c *config.Server, home formHome, version string, log *slog.Logger) (*former, error) {
	td, err := spiffeid.TrustDomainFromString(c.TrustDomain)
	if err != nil {
		return nil, fmt.Errorf("%w: trust_domain: %v", identity.ErrInvalid, err)
	}
	published := func(ctx context.Context) (string, error) { return home.FindPublished(ctx, td.Name()) }
	return &former{
		c: c, td: td, home: home, token: joinToken(c), version: version, log: log, began: time.Now(),
		quiet: restoreQuiet, guard: newCAGuard{c: c, log: log, published: published},
	}, nil
}

// form gets a cluster for a member without data. It retries until ctx ends, unless waiting cannot mend the error.
func (f *former) form(ctx context.Context, d *datadir.Dir) (datadir.Origin, error) {
	if err := f.home.CheckOwn(f.c.Name); err != nil {
		return datadir.Origin{}, fmt.Errorf("forming the cluster: %w", err)
	}
	logged, loggedLevel := "", slog.LevelInfo
	backoff := retry.Backoff{Min: cmp.Or(f.retry, minFormRetry), Max: cmp.Or(f.retry, maxFormRetry)}
	for {
		origin, err := f.formOnce(ctx, d)
		if err == nil {
			return origin, nil
		}
		if ctx.Err() != nil {
			return datadir.Origin{}, fmt.Errorf("forming the cluster was interrupted: %w", err)
		}
		if errors.Is(err, errCannotBootstrap) || errors.Is(err, errNewSettings) {
			return datadir.Origin{}, err
		}
		text := err.Error()
		f.why.Store(&text)
		level := formLevel(err, time.Since(f.began))
		if text != logged || level != loggedLevel {
			f.log.Log(ctx, level, "this member cannot create or join the cluster yet; trying again", "error", err)
		}
		logged, loggedLevel = text, level
		if !backoff.Wait(ctx) {
			return datadir.Origin{}, fmt.Errorf("forming the cluster was interrupted: %w", err)
		}
	}
}

// formLevel is the level at which a failed attempt is logged. Pods that start together must wait for the first one.
func formLevel(err error, waited time.Duration) slog.Level {
	if errors.Is(err, identity.ErrUnavailable) && waited < formGrace {
		return slog.LevelInfo
	}
	return slog.LevelWarn
}

func (f *former) formOnce(ctx context.Context, d *datadir.Dir) (datadir.Origin, error) {
	// Remove what the last attempt restored. If this attempt joins, that data would make the member lead its own
	// cluster.
	if err := d.DiscardRestore(); err != nil {
		return datadir.Origin{}, err
	}
	published, err := f.home.Bundle(ctx)
	switch {
	case errors.Is(err, identity.ErrNotFound):
		return f.bootstrapOrRestore(ctx, d)
	case err != nil:
		return datadir.Origin{}, err
	case published.TrustDomain != "" && published.TrustDomain != f.td.Name():
		return datadir.Origin{}, fmt.Errorf("%w: ConfigMap %s belongs to trust domain %q, but trust_domain is %q. "+
			"Install each trust domain in its own namespace, or delete the ConfigMap if the other installation no "+
			"longer exists",
			identity.ErrPrecondition, f.home.ConfigMapName(), published.TrustDomain, f.td.Name())
	}
	roots, err := f.roots(published)
	if err != nil {
		return datadir.Origin{}, err
	}
	return f.joinByPod(ctx, d, roots)
}

func (f *former) roots(b *kube.PublishedBundle) ([]*x509.Certificate, error) {
	ders, err := input.ParseRoots([]byte(b.Data[kube.BundlePEM]))
	if err != nil {
		return nil, fmt.Errorf("ConfigMap %s, key %s: %w", f.home.ConfigMapName(), kube.BundlePEM, err)
	}
	var out []*x509.Certificate
	for _, der := range ders {
		c, err := x509.ParseCertificate(der)
		if err != nil {
			return nil, fmt.Errorf("ConfigMap %s, key %s: %w", f.home.ConfigMapName(), kube.BundlePEM, err)
		}
		out = append(out, c)
	}
	return out, nil
}

// bootstrapOrRestore handles the case that no bundle is published. Pod 0 starts a cluster unless a member answers: then
// the ConfigMap was deleted and this volume lost, and a second cluster must not start. The answer is not authenticated,
// but an impostor can only keep the cluster from starting.
func (f *former) bootstrapOrRestore(ctx context.Context, d *datadir.Dir) (datadir.Origin, error) {
	if n, _ := kube.Ordinal(f.c.Kubernetes.StatefulSet, f.c.Name); n != 0 {
		return datadir.Origin{}, fmt.Errorf(
			"%w: ConfigMap %s does not exist yet. Waiting for pod %s-0 to bootstrap the cluster and create it",
			identity.ErrUnavailable, f.home.ConfigMapName(), f.c.Kubernetes.StatefulSet)
	}
	for _, p := range f.probePeers(ctx) {
		if p.err == nil {
			f.guard.cancel(p.asSign())
			return datadir.Origin{}, fmt.Errorf("%w: this member cannot join, because ConfigMap %s is missing. "+
				"Member %s runs at %s, so no second cluster is created. The leader should recreate the ConfigMap in "+
				"about a minute. If not, check the leader's log and status",
				identity.ErrPrecondition, f.home.ConfigMapName(), p.id, p.address)
		}
	}
	if err := ctx.Err(); err != nil {
		return datadir.Origin{}, err
	}
	if f.c.Backup.Restore != "" {
		// A pod that still has its volume would run the lost cluster beside the restored one, under the same
		// authorities.
		if left := f.quiet - time.Since(f.began); left > 0 {
			return datadir.Origin{}, fmt.Errorf(
				"%w: waiting %v before restoring the backup, to make sure that no member of the old cluster is still "+
					"running",
				identity.ErrUnavailable, f.quiet)
		}
		f.guard.cancel("this pod has tried to restore a backup of an earlier one")
		if err := f.restoreBackup(ctx, d); err != nil {
			return datadir.Origin{}, fmt.Errorf("restoring the backup selected by backup.restore: %w", err)
		}
		return datadir.Origin{Restored: true}, nil
	}
	if err := f.guard.check(ctx); err != nil {
		return datadir.Origin{}, err
	}
	origin, err := newCluster(f.c)
	if err != nil {
		return datadir.Origin{}, err
	}
	f.log.Info("creating a new cluster, because no trust bundle is published in this namespace",
		"config_map", f.home.ConfigMapName())
	origin.Unclaimed = true
	return origin, nil
}

// restoreBackup restores the cluster from a backup. If that fails, the pod keeps waiting and starts no new cluster.
func (f *former) restoreBackup(ctx context.Context, d *datadir.Dir) error {
	at, err := backups.Locate(f.c.Backup)
	if err != nil {
		return err
	}
	path := at.Path(f.c.Backup.Restore)
	if f.c.Backup.Restore == config.RestoreNewest {
		choice, err := backups.Choose(ctx, f.c, "")
		if err != nil {
			return err
		}
		path = choice.Path
		f.log.Info("chose the backup with the newest data", "file", path, "passed_over", choice.Explain())
	}
	res, err := d.Restore(ctx, f.c, path, time.Now(), nil)
	if err != nil {
		return err
	}
	h, s := res.Backup.Header, res.State
	f.log.Warn("restored the cluster from a backup; repeat all later changes, especially bans, evictions and "+
		"revocations of compromised authorities",
		"file", path, "made", h.CreatedAt, "confirmed", h.Confirmed, "by", h.Member, "entries", s.Entries,
		"agents", s.Agents, "banned_agents", s.Banned, "trusted_authorities", res.Trusted,
		"backup_key", datadir.BackupKeyStep(f.c, s.BackupKey))
	return nil
}

// joinByPod asks the members that answer, one after the other, by this pod's own token.
func (f *former) joinByPod(ctx context.Context, d *datadir.Dir, roots []*x509.Certificate) (datadir.Origin, error) {
	token, err := f.token()
	if err != nil {
		return datadir.Origin{}, fmt.Errorf("reading kubernetes.join_token_path: %w", err)
	}
	defer clear(token)
	addresses := f.addresses()
	members := failover.Members{
		Addresses: addresses, Dialer: &f.dialer, TLS: mtls.Roots(roots, d.TrustDomain), Timeout: peerTimeout,
		Explain: func(address string, err error) error {
			if isUnknownName(err) && address != addresses[0] { // most of the maxPeers pods do not exist
				return nil
			}
			return fmt.Errorf("connecting to %s: %w", address, err)
		},
	}
	// Another member may accept a token that this one could not verify, but it would repeat these answers.
	undecided := func(err error) bool {
		return !errors.Is(err, identity.ErrDenied) && !errors.Is(err, identity.ErrExists) &&
			!errors.Is(err, identity.ErrPrecondition)
	}
	var res *memberv1.JoinResponse
	reached := false
	err = members.Call(ctx, undecided, func(conn *failover.Conn) (err error) {
		reached = true
		res, err = joinAt(ctx, conn, &memberv1.JoinRequest{
			PodToken: strings.TrimSpace(string(token)), Id: f.c.Name, Address: f.c.Advertise, Version: f.version,
			Level: store.Level, Key: d.MemberKey.Public,
		})
		return err
	})
	if err == nil {
		return acceptJoin(d, res)
	}
	if !reached {
		err = errors.Join(err, fmt.Errorf("%w: ConfigMap %s shows that a cluster exists, but none of its members "+
			"answers. They may still be starting. If their volumes are gone, restore a backup "+
			"(docs/operate/backup-kubernetes.md). If the volumes are gone and you want %s-0 to create a new CA, "+
			"delete the ConfigMap that is left over: `kubectl -n %s delete configmap %s`",
			identity.ErrUnavailable, f.home.ConfigMapName(), f.c.Kubernetes.StatefulSet,
			f.c.Kubernetes.Namespace, kube.BundleConfigMap))
	}
	return datadir.Origin{}, err
}

// isUnknownName reports whether DNS has answered that a name does not exist.
func isUnknownName(err error) bool {
	dns, ok := errors.AsType[*net.DNSError](err)
	return ok && dns.IsNotFound
}

// peer is the result of probing an address.
type peer struct {
	address string
	id      spiffeid.ID
	chain   [][]byte // the certificates that it presented
	err     error
}

// asSign describes a peer that has answered, as a sign of an earlier CA.
func (p peer) asSign() string { return fmt.Sprintf("%s has answered at %s", p.id, p.address) }

// addresses are where members may be: cluster.peers, or the other pods of the StatefulSet.
func (f *former) addresses() (out []string) {
	if len(f.c.Cluster.Peers) > 0 {
		return slices.DeleteFunc(slices.Clone(f.c.Cluster.Peers), func(a string) bool { return a == f.c.Advertise })
	}
	_, port, err := net.SplitHostPort(f.c.Listen)
	if err != nil {
		return nil // the configuration was checked
	}
	for i := range maxPeers {
		pod := f.c.Kubernetes.StatefulSet + "-" + strconv.Itoa(i)
		if pod != f.c.Name {
			out = append(out, net.JoinHostPort(f.c.Kubernetes.PodHost(pod), port))
		}
	}
	return out
}

// probePeers probes all addresses concurrently. It omits names that do not resolve, unless none does.
func (f *former) probePeers(ctx context.Context) []peer {
	addresses := f.addresses()
	all := make([]peer, len(addresses))
	var wg sync.WaitGroup
	for i, a := range addresses {
		wg.Go(func() { all[i] = f.probePeer(ctx, a) })
	}
	wg.Wait()
	known := slices.DeleteFunc(slices.Clone(all), func(p peer) bool { return isUnknownName(p.err) })
	if len(known) == 0 && len(all) > 0 {
		return all[:1]
	}
	return known
}

func (f *former) probePeer(ctx context.Context, address string) peer {
	dial := f.dial
	if dial == nil {
		f.dialer.Await(ctx, address) // slow DNS must not make a running cluster look absent
		dial = f.dialer.Dial
	}
	return identifyPeer(ctx, dial, f.td, address)
}

// identifyPeer finds out which member of td is at an address. The answer is not authenticated.
func identifyPeer(ctx context.Context, dial func(context.Context, string) (net.Conn, error), td spiffeid.TrustDomain,
	address string) peer {
	p := peer{address: address}
	ctx, cancel := context.WithTimeout(ctx, peerTimeout)
	defer cancel()
	raw, err := dial(ctx, address)
	if err != nil {
		p.err = fmt.Errorf("looking for a member at %s: %w", address, err)
		return p
	}
	defer raw.Close()
	conf := &tls.Config{MinVersion: tls.VersionTLS13, NextProtos: []string{"h2"}, InsecureSkipVerify: true}
	conf.ServerName, _, _ = net.SplitHostPort(address) // a load balancer may route by it
	c := tls.Client(raw, conf)
	if err := c.HandshakeContext(ctx); err != nil {
		p.err = fmt.Errorf("looking for a member at %s: %w", address, err)
		return p
	}
	for _, cert := range c.ConnectionState().PeerCertificates {
		p.chain = append(p.chain, cert.Raw)
	}
	if p.id, err = x509svid.IDFromCert(c.ConnectionState().PeerCertificates[0]); err == nil &&
		(p.id.TrustDomain() != td || identity.RoleOf(p.id) != identity.RoleMember) {
		err = fmt.Errorf("%w: the server identifies as %s, which is not a CA member of trust domain %s",
			identity.ErrUnauthenticated, p.id, td)
	}
	if err != nil {
		p.err = fmt.Errorf("looking for a member at %s: %w", address, err)
	}
	return p
}
