package controller

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"sigs.k8s.io/controller-runtime/pkg/client"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
)

// statusEvery is how often the refresh status of bundles is polled. No change event reports it.
const statusEvery = 15 * time.Second

// federations makes a federation of each FederatedTrustDomain.
type federations struct {
	cfg  *Config
	all  *cached[[]*adminv1.FederationRelationship]
	live client.Reader // which asks the API server
	// pinned has, by resource name, the digest that this controller pinned last. The status lacks it if writing that
	// has failed. The one worker that calls put and end owns it.
	pinned map[string]string
}

func newFederations(cfg *Config, all *cached[[]*adminv1.FederationRelationship], live client.Reader) *federations {
	return &federations{cfg: cfg, all: all, live: live, pinned: map[string]string{}}
}

// federationsOf caches the list of federations, for all resources.
func federationsOf(c adminv1.FederationClient, keep time.Duration) *cached[[]*adminv1.FederationRelationship] {
	return newCached(keep, func(ctx context.Context) ([]*adminv1.FederationRelationship, error) {
		res, err := c.ListFederations(ctx, &adminv1.Empty{})
		if err != nil {
			return nil, fmt.Errorf("listing the federations: %w", api.FromStatus(err))
		}
		return res.Federations, nil
	})
}

// hasBundle reports whether a bundle was pinned or fetched. Its sequence number does not tell, because it is optional.
func hasBundle(f *adminv1.FederationRelationship) bool { return f.TakenAt != nil }

func (r *federations) owner(name string) string {
	return "federatedtrustdomain/" + r.cfg.Cluster + "/" + name
}

func (r *federations) resyncAfter(*v1alpha1.FederatedTrustDomain) time.Duration {
	return min(r.cfg.Resync, statusEvery)
}

// find returns nil where there is none.
func (r *federations) find(ctx context.Context, td string) (*adminv1.FederationRelationship, error) {
	all, err := r.all.get(ctx)
	for _, f := range all {
		if f.TrustDomain == td {
			return f, err
		}
	}
	return nil, err
}

// end deletes the resource's federations, whatever their trust domain.
func (r *federations) end(ctx context.Context, name string) error {
	delete(r.pinned, name)
	return r.deleteIf(ctx, func(owner, _ string) bool { return owner == r.owner(name) })
}

func (r *federations) deleteIf(ctx context.Context, unwanted func(owner, trustDomain string) bool) error {
	all, err := r.all.get(ctx)
	if err != nil {
		return err
	}
	for _, f := range all {
		if !unwanted(f.ManagedBy, f.TrustDomain) {
			continue
		}
		_, err := r.cfg.Federation.DeleteFederation(ctx, &adminv1.DeleteFederationRequest{TrustDomain: f.TrustDomain})
		r.all.forget()
		if err = api.FromStatus(err); err != nil && !errors.Is(err, identity.ErrNotFound) {
			return fmt.Errorf("deleting the federation with %s: %w", f.TrustDomain, err)
		}
	}
	return nil
}

func (r *federations) put(ctx context.Context, f *v1alpha1.FederatedTrustDomain) (string, error) {
	if pin, ok := r.pinned[f.Name]; ok {
		f.Status.PinnedBundle = pin
	}
	changed := pinOf(f.Spec.InitialBundle) != f.Status.PinnedBundle
	if changed { // or the cache lacks the status that another leader has written
		if err := r.checkCurrent(ctx, f); err != nil {
			return "", err
		}
	}
	got, err := r.federate(ctx, f, r.owner(f.Name))
	if err != nil {
		return "", err
	}
	if changed {
		r.pinned[f.Name] = f.Status.PinnedBundle
	}
	return "identities from " + f.Spec.TrustDomain + " can be verified", r.copyRefreshStatus(f, got)
}

// checkCurrent returns errBehind unless f is the version that the API server has.
func (r *federations) checkCurrent(ctx context.Context, f *v1alpha1.FederatedTrustDomain) error {
	var current v1alpha1.FederatedTrustDomain
	if err := r.live.Get(ctx, client.ObjectKeyFromObject(f), &current); ignoreNotFound(err) != nil {
		return fmt.Errorf("cannot read the FederatedTrustDomain from the API server: %w", err)
	}
	if current.ResourceVersion != f.ResourceVersion {
		return errBehind
	}
	return nil
}

// federate creates or updates the federation. It pins each initialBundle only once, because a bundle fetched since is
// newer.
func (r *federations) federate(ctx context.Context, f *v1alpha1.FederatedTrustDomain,
	owner string) (*adminv1.FederationRelationship, error) {
	s := &f.Spec
	req := &adminv1.PutFederationRequest{
		TrustDomain: s.TrustDomain, Url: s.BundleEndpointURL, Profile: s.Profile, EndpointId: s.EndpointSPIFFEID,
		ManagedBy: owner,
	}
	got, err := r.find(ctx, s.TrustDomain)
	if err != nil {
		return nil, err
	}
	if got != nil && got.ManagedBy != owner {
		who := "was created by an admin"
		if got.ManagedBy != "" {
			who = "is managed by " + got.ManagedBy
		}
		return nil, fmt.Errorf("%w: a federation with %s already exists, and %s. Delete that federation first",
			errConflict, s.TrustDomain, who)
	}
	pin := pinOf(s.InitialBundle)
	if pin != "" && (got == nil || pin != f.Status.PinnedBundle) {
		td, err := spiffeid.TrustDomainFromString(s.TrustDomain)
		if err != nil {
			return nil, fmt.Errorf("%w: trustDomain: %v", identity.ErrInvalid, err)
		}
		b, err := r.cfg.ParseBundle(td, []byte(s.InitialBundle))
		if err != nil {
			return nil, fmt.Errorf("initialBundle: %w", err)
		}
		req.Bundle = api.BundleToWire(b)
	}
	switch {
	case got == nil:
		defer r.all.forget()
		got, err = r.cfg.Federation.CreateFederation(ctx, req)
	case req.Bundle != nil || got.Url != req.Url || got.Profile != req.Profile || got.EndpointId != req.EndpointId:
		defer r.all.forget()
		req.Revision = got.Revision
		got, err = r.cfg.Federation.UpdateFederation(ctx, req)
	}
	if err != nil {
		return nil, fmt.Errorf("federating with %s: %w", s.TrustDomain, api.FromStatus(err))
	}
	f.Status.PinnedBundle = pin
	return got, nil
}

// pinOf returns the digest by which a bundle is known to be pinned already. It is empty for no bundle.
func pinOf(bundle string) string {
	if bundle == "" {
		return ""
	}
	sum := sha256.Sum256([]byte(bundle))
	return hex.EncodeToString(sum[:])
}

// copyRefreshStatus copies the refresh status into the resource. An unreadable endpoint becomes the resource's last
// error.
func (r *federations) copyRefreshStatus(f *v1alpha1.FederatedTrustDomain, got *adminv1.FederationRelationship) error {
	f.Status.Sequence = int64(got.Sequence)
	st := got.Status
	if st == nil {
		return nil
	}
	last := api.TimeFromWire(st.LastSuccess)
	// Update at most once a minute, so that not every poll causes a write.
	if have := f.Status.LastRefresh; !last.IsZero() &&
		(have == nil || last.Sub(have.Time) >= time.Minute || last.Before(have.Time)) {
		at := metav1.NewTime(last.Truncate(time.Second))
		f.Status.LastRefresh = &at
	}
	if st.LastError != "" && st.Failures > 0 {
		since := ""
		if !last.IsZero() {
			since = " since " + last.UTC().Format(time.RFC3339)
		}
		return fmt.Errorf("%w: the federated bundle could not be refreshed%s: %s", errStale, since, st.LastError)
	}
	return nil
}

// errStale marks a failure that the member retries by itself.
var errStale = errors.New("stale")
