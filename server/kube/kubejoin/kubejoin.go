// Package kubejoin keeps the members' credentials for the kube clusters that were joined. It exchanges the token of a
// join for one of its own, renews that, and stores the keys that each API server publishes. It also says what is wrong
// with such a cluster. A token is in plain only while it is used. docs/dev/KUBERNETES.md has the design.
package kubejoin

import (
	"bytes"
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/url"
	"sync"
	"sync/atomic"
	"time"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/checks"
)

const (
	// interval is how often the leader looks at each cluster. An API server has no watch for its keys or issuer.
	interval       = time.Minute
	requestTimeout = 5 * time.Second
	// checkName is the check that shows the findings of Assess.
	checkName = "kube-clusters"
)

// Config is what a Service needs. All of it is required.
type Config struct {
	peers.Self
	State      State
	Seal, Open func(text, ad []byte) ([]byte, error)
	Record     func(context.Context, ...audit.Event) error
	// SameKeys is that of kube.Verifier.
	SameKeys func(*identity.KubeCluster) string
	// MembersNamespace is the namespace of the members' pods. It is empty if the members are not pods.
	MembersNamespace string
}

// State is state.Reader with what else this package needs. The rules of server.State apply.
type State interface {
	state.Reader
	// RenewKubeCredential must fail unless the cluster is still registered at that revision.
	RenewKubeCredential(ctx context.Context, name string, revision uint64, c identity.KubeCredential) error
}

// Service is safe for concurrent use.
type Service struct {
	cfg    Config
	meshes atomic.Pointer[[]string] // see MeshClusters

	wake   retry.Signal  // of RunPins
	checks atomic.Uint64 // counts the calls of RereadPins
	reads  atomic.Uint64 // see pinReading.order

	mu   sync.Mutex
	pins map[string]pinReading // by cluster
}

// New starts nothing.
func New(cfg Config) *Service {
	return &Service{cfg: cfg, wake: retry.NewSignal(), pins: map[string]pinReading{}}
}

// Admit checks that this member reaches the API server of a cluster that is being joined. With a token, it also gives k
// its credential. That token is not kept.
func (s *Service) Admit(ctx context.Context, k *identity.KubeCluster, account string, token []byte) error {
	ctx, cancel := context.WithTimeout(ctx, 2*requestTimeout)
	defer cancel()
	api := kube.Joined{Cluster: k, Token: token}
	if err := api.Reach(ctx); err != nil {
		return fmt.Errorf("%w: member %s cannot reach the Kubernetes API server: %s. %s",
			identity.ErrPrecondition, s.cfg.MemberID, checks.Reason(err), addressHint(k.APIServer, err))
	}
	if len(token) == 0 {
		return nil
	}
	c, _, err := s.newToken(ctx, api, account)
	if err != nil {
		return fmt.Errorf("%w: member %s cannot use the service account token: %s. If the address belongs to another "+
			"cluster or an authenticating proxy, set --api-server to the API server's own address. With Rancher, "+
			"turn on JWT Authentication for the cluster",
			identity.ErrPrecondition, s.cfg.MemberID, checks.Reason(err))
	}
	if c.JWKS, err = api.Keys(ctx); err != nil {
		return fmt.Errorf("%w: member %s cannot fetch the keys that verify the cluster's service account tokens: %s",
			identity.ErrPrecondition, s.cfg.MemberID, checks.Reason(err))
	}
	k.Credential = c
	if other := s.cfg.SameKeys(k); other != "" {
		return fmt.Errorf("%w: the cluster being registered has the same signing key as Kubernetes cluster %q, so "+
			"their service account tokens cannot be told apart. If they are the same cluster, use that name in "+
			"\"countersign kube join NAME\"",
			identity.ErrPrecondition, other)
	}
	return nil
}

func addressHint(server string, err error) string {
	if errors.As(err, new(x509.UnknownAuthorityError)) {
		return "Pass the API server's current CA certificate with --ca-file, or check the address (--api-server)"
	}
	const flags = "Set --api-server to an address that the members can reach, and --api-server-name if the " +
		"certificate has a different name"
	if u, err := url.Parse(server); err == nil &&
		(u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback()) {
		return "That address works only on the cluster's own machine. " + flags
	}
	return flags
}

// newToken returns a credential without keys, and the origin of its token.
func (s *Service) newToken(ctx context.Context, api kube.Joined,
	account string) (identity.KubeCredential, origin, error) {
	c := identity.KubeCredential{Account: account, IssuedAt: s.cfg.Now().UTC().Truncate(time.Second)}
	in, err := readInstallation(ctx, api, account)
	if err != nil {
		return c, origin{}, err
	}
	token, expires, err := api.NewTokenFor(ctx, account, in.tokenLife)
	if err != nil {
		return c, origin{}, err
	}
	defer clear(token)
	c.ExpiresAt = c.IssuedAt.Add(min(expires.Sub(c.IssuedAt), in.tokenLife))
	if c.SealedToken, err = s.cfg.Seal(token, api.Cluster.TokenAD(s.cfg.TrustDomain)); err != nil {
		return c, origin{}, fmt.Errorf("encrypting the token: %w", err)
	}
	return c, originOf(token), nil
}

// RunLeader keeps the credentials current for as long as this member leads.
func (s *Service) RunLeader(ctx context.Context) {
	var wg sync.WaitGroup
	defer wg.Wait()
	var running sync.Map // the names of the clusters that have a task
	for {
		for _, k := range s.cfg.State.KubeClusters() {
			if len(k.Credential.SealedToken) == 0 {
				continue
			}
			if _, ok := running.LoadOrStore(k.Name, true); !ok {
				wg.Go(func() {
					defer running.Delete(k.Name)
					s.keepCurrent(ctx, k.Name)
				})
			}
		}
		if !retry.Sleep(ctx, interval) {
			return
		}
	}
}

// keepCurrent refreshes the credential of one cluster for as long as it has one.
func (s *Service) keepCurrent(ctx context.Context, name string) {
	task.Task{
		Name: "renew the credentials for a joined Kubernetes cluster", Subject: "Kubernetes cluster " + name,
		Log:     s.cfg.Log.With("kube_cluster", name),
		Message: "cannot renew the token or the keys of a joined Kubernetes cluster: trying again",
		Backoff: retry.Backoff{Min: interval, Max: interval},
	}.Every(ctx, interval, func(ctx context.Context) error {
		for _, k := range s.cfg.State.KubeClusters() {
			if k.Name == name && len(k.Credential.SealedToken) > 0 {
				return s.refresh(ctx, &k)
			}
		}
		return task.ErrFinished
	})
}

// refresh stores a new token if one is due or the origin of tokens has changed, and the keys if they have changed.
// Either may fail alone. A token that is not stored is lost without harm, because the old one stays valid.
func (s *Service) refresh(ctx context.Context, k *identity.KubeCluster) error {
	token, err := s.cfg.Open(k.Credential.SealedToken, k.TokenAD(s.cfg.TrustDomain))
	if err != nil {
		return fmt.Errorf("decrypting the token: %w", err)
	}
	defer clear(token)
	actx, cancel := context.WithTimeout(ctx, 2*requestTimeout)
	defer cancel()
	api, next, changed := kube.Joined{Cluster: k, Token: token}, k.Credential, false
	var fault error
	now := s.cfg.Now()
	due := now.Sub(next.IssuedAt) >= renewAfter(&next) || now.Before(next.IssuedAt)
	if due {
		var c identity.KubeCredential
		if c, _, fault = s.newToken(actx, api, next.Account); fault == nil {
			c.JWKS = next.JWKS
			next, changed = c, true
		}
	}
	fault = task.Reported(checkName, fault) // Assess warns of a token that is overdue
	if keys, err := api.Keys(actx); err != nil && fault == nil {
		fault = err
		// Assess finds these faults too, but it reads no keys.
		if errors.Is(err, errcode.ErrJoinLapsed) || api.Reach(actx) != nil {
			fault = task.Reported(checkName, err)
		}
	} else if err == nil && !bytes.Equal(keys, next.JWKS) {
		next.JWKS, changed = keys, true
	}
	if !due {
		// The keys may be unreadable because the issuer has changed, so their fault must not prevent this.
		replaced, err := s.followOrigin(ctx, api, &next)
		changed, fault = changed || replaced, cmp.Or(fault, err)
	}
	if !changed {
		return fault
	}
	if err := s.cfg.Record(ctx, audit.Event{
		Action: "kube.renew", Outcome: audit.Attempted, Who: audit.Who{Kind: "self"}, Subjects: []string{k.Name},
		Details: audit.Details{
			{Key: "expires_at", Value: next.ExpiresAt.Format(time.RFC3339)},
			{Key: "new_keys", Value: fmt.Sprint(!bytes.Equal(next.JWKS, k.Credential.JWKS))},
		},
	}); err != nil {
		return fmt.Errorf("recording the renewal: %w", err)
	}
	if err := s.cfg.State.RenewKubeCredential(ctx, k.Name, k.Revision, next); err != nil {
		return fmt.Errorf("storing the credential: %w", err)
	}
	return fault
}

func lifeOf(c *identity.KubeCredential) time.Duration { return c.ExpiresAt.Sub(c.IssuedAt) }

// renewAfter is the age at which a token is replaced, so that an outage may take nearly all of its life.
func renewAfter(c *identity.KubeCredential) time.Duration { return min(lifeOf(c)/12, 2*time.Hour) }

// overdueAfter is the age at which check warns.
func overdueAfter(c *identity.KubeCredential) time.Duration { return 3 * renewAfter(c) }
