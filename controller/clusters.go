package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/pubkeys"
	"countersign.io/countersign/controller/v1alpha1"
	"countersign.io/countersign/identity"
)

// clusters registers a kube cluster for each KubeCluster, under its name.
type clusters struct {
	cfg    *Config
	kube   *cached[[]*adminv1.KubeCluster]
	states *cached[[]*adminv1.KubeClusterStatus]
}

// kubeStates caches the members' status of all registered kube clusters, for all resources.
func kubeStates(admin adminv1.AdminClient, keep time.Duration) *cached[[]*adminv1.KubeClusterStatus] {
	return newCached(keep, func(ctx context.Context) ([]*adminv1.KubeClusterStatus, error) {
		res, err := admin.ListKubeClusters(ctx, &adminv1.ListRequest{PageSize: 1000, Status: true})
		if err != nil {
			return nil, fmt.Errorf("getting the status of the Kubernetes clusters: %w", api.FromStatus(err))
		}
		return res.Statuses, nil
	})
}

// unverified says why the pods of a registered cluster get no identities. The members keep retrying.
type unverified struct{ why string }

func (u unverified) Error() string { return u.why }

// Is makes the resource requeue as for errStale, and limits updates of its message as for ErrUnavailable.
func (unverified) Is(target error) bool {
	return target == errStale || target == identity.ErrUnavailable
}

// kubeClusters caches the list of registered kube clusters, for all resources.
func kubeClusters(admin adminv1.AdminClient, keep time.Duration) *cached[[]*adminv1.KubeCluster] {
	return newCached(keep, func(ctx context.Context) (out []*adminv1.KubeCluster, err error) {
		for page := (&adminv1.ListRequest{PageSize: 1000}); ; {
			res, err := admin.ListKubeClusters(ctx, page)
			if err != nil {
				return nil, fmt.Errorf("listing the Kubernetes clusters: %w", api.FromStatus(err))
			}
			out = append(out, res.KubeClusters...)
			if page.PageToken = res.NextPageToken; page.PageToken == "" {
				return out, nil
			}
		}
	})
}

func (r *clusters) owner(name string) string { return "kubecluster/" + r.cfg.Cluster + "/" + name }

// all returns the registered cluster of that name, nil if there is none, and the others.
func (r *clusters) all(ctx context.Context,
	name string) (found *adminv1.KubeCluster, others []*adminv1.KubeCluster, err error) {
	all, err := r.kube.get(ctx)
	for _, k := range all {
		if k.Name == name {
			found = k
		} else {
			others = append(others, k)
		}
	}
	return found, others, sharedError(err)
}

func (r *clusters) resyncAfter(*v1alpha1.KubeCluster) time.Duration {
	return min(r.cfg.Resync, statusEvery)
}

func (r *clusters) end(ctx context.Context, name string) error {
	found, _, err := r.all(ctx, name)
	if err != nil || found == nil || found.ManagedBy != r.owner(name) {
		return err
	}
	defer r.kube.forget()
	_, err = r.cfg.Admin.DeleteKubeCluster(ctx, &adminv1.NameRequest{Name: name})
	if err = api.FromStatus(err); err != nil && !errors.Is(err, identity.ErrNotFound) {
		return fmt.Errorf("deleting Kubernetes cluster %s: %w", name, err)
	}
	return nil
}

func (r *clusters) put(ctx context.Context, k *v1alpha1.KubeCluster) (string, error) {
	if err := r.register(ctx, k); err != nil {
		return "", err
	}
	all, err := r.states.get(ctx)
	if err != nil {
		return "", sharedError(err)
	}
	i := slices.IndexFunc(all, func(st *adminv1.KubeClusterStatus) bool { return st.Name == k.Name })
	switch {
	case i < 0 && len(all) > 0:
		r.states.forget()
		return "", fmt.Errorf("%w: no member has reported the status of this Kubernetes cluster yet",
			identity.ErrUnavailable)
	case i >= 0 && len(all[i].Problems) > 0:
		return "", unverified{"the cluster's pods cannot get new SVIDs: " + strings.Join(all[i].Problems, "; ")}
	}
	return "the members can verify the tokens of this cluster's pods", nil
}

func (r *clusters) register(ctx context.Context, k *v1alpha1.KubeCluster) error {
	s := &k.Spec
	want := &adminv1.KubeCluster{
		Name: k.Name, Issuer: s.Issuer, Audience: s.Audience, Jwks: []byte(s.JWKS), JwksUrl: s.JWKSURL,
		CaPem: []byte(s.CAPEM), Kubeconfig: s.Kubeconfig,
		TokenReview: s.TokenReview, AgentAccounts: s.AgentAccounts, DefaultId: s.DefaultID, NoDefaultId: s.NoDefaultID,
		ManagedBy: r.owner(k.Name), OtherIssuers: s.OtherIssuers,
	}
	found, others, err := r.all(ctx, k.Name)
	if err != nil {
		return err
	}
	if found != nil && found.ManagedBy != want.ManagedBy {
		who := "was registered by an admin"
		if found.ManagedBy != "" {
			who = "is managed by " + found.ManagedBy
		}
		return fmt.Errorf(
			"%w: Kubernetes cluster %s already exists, and %s. Choose another name, or delete that registration first",
			errConflict, k.Name, who)
	}
	// Only an operator may let two clusters share identities (countersign kube add --default-id). A resource may not.
	if s.DefaultID != "" {
		shape := pathOf("spiffe://x" + inCluster(s.DefaultID, k.Name))
		i := slices.IndexFunc(others, func(o *adminv1.KubeCluster) bool {
			other := pathOf("spiffe://x" + inCluster(o.DefaultId, o.Name))
			return o.DefaultId != "" && (below(shape, other) || below(other, shape))
		})
		if i >= 0 {
			return fmt.Errorf("%w: defaultID %s overlaps the default ID of Kubernetes cluster %s (%s), so pods of "+
				"both clusters could get the same SPIFFE ID. Use a different prefix",
				errConflict, s.DefaultID, others[i].Name, others[i].DefaultId)
		}
	}
	err = r.store(ctx, found, want)
	if isSideEffect(err) && found != nil {
		return cmp.Or(r.store(ctx, found, withdrawnFrom(found, want)), err)
	}
	return err
}

// store registers want, unless found says the same. found is nil for a new cluster.
func (r *clusters) store(ctx context.Context, found, want *adminv1.KubeCluster) error {
	want = proto.CloneOf(want)
	if found != nil {
		have, stored := proto.CloneOf(found), proto.CloneOf(want)
		have.Revision, have.Replace = 0, false
		keys, _, err := pubkeys.Keys{CA: want.CaPem, JWKS: want.Jwks}.Accept() // the member reports an error
		if err == nil && keys.Equal(pubkeys.Keys{CA: have.CaPem, JWKS: have.Jwks}) {
			have.CaPem, have.Jwks = want.CaPem, want.Jwks // the member stores only their public part
		}
		if stored.DefaultId == "" && !stored.NoDefaultId {
			stored.DefaultId = identity.DefaultKubeID
		}
		if proto.Equal(have, stored) {
			return nil
		}
	}
	want.Replace = found != nil
	defer r.kube.forget()
	defer r.states.forget() // the cached status belongs to the old registration
	if _, err := r.cfg.Admin.AddKubeCluster(ctx, want); err != nil {
		return fmt.Errorf("registering the Kubernetes cluster: %w", api.FromStatus(err))
	}
	return nil
}
