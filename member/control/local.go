package control

import (
	"context"
	"strings"

	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// localAdmin answers the controller's reads from this member's state and sends its writes to the admin API. The reads
// are not an operator's actions, so they stay out of the audit log.
type localAdmin struct {
	adminv1.AdminClient
	state interface {
		Entries(after string, limit int) (page []*identity.Entry, next string)
		KubeClusters() []identity.KubeCluster
		Level() uint32
	}
	kubeStates func(context.Context) ([]*adminv1.KubeClusterStatus, error)
}

func (o localAdmin) ListEntries(
	_ context.Context, req *adminv1.ListRequest, _ ...grpc.CallOption,
) (*adminv1.ListEntriesResponse, error) {
	page, next := o.state.Entries(req.PageToken, int(req.PageSize))
	out := &adminv1.ListEntriesResponse{NextPageToken: next}
	for _, e := range page {
		out.Entries = append(out.Entries, api.EntryToWire(e))
	}
	return out, nil
}

func (o localAdmin) ClusterStatus(
	context.Context, *adminv1.Empty, ...grpc.CallOption,
) (*adminv1.ClusterStatusResponse, error) {
	return &adminv1.ClusterStatusResponse{Level: o.state.Level()}, nil
}

func (o localAdmin) ListKubeClusters(
	ctx context.Context, req *adminv1.ListRequest, _ ...grpc.CallOption,
) (*adminv1.ListKubeClustersResponse, error) {
	out := &adminv1.ListKubeClustersResponse{}
	if req.Status {
		var err error
		if out.Statuses, err = o.kubeStates(ctx); err != nil {
			return nil, err
		}
	}
	for _, k := range o.state.KubeClusters() {
		out.KubeClusters = append(out.KubeClusters, api.KubeClusterToWire(&k))
	}
	return out, nil
}

// localFederations is the same for federations.
type localFederations struct {
	adminv1.FederationClient
	list func(context.Context) (*adminv1.ListFederationsResponse, error)
}

func (o localFederations) ListFederations(
	ctx context.Context, _ *adminv1.Empty, _ ...grpc.CallOption,
) (*adminv1.ListFederationsResponse, error) {
	return o.list(ctx)
}

// localIntentions is the same for rules.
type localIntentions struct {
	adminv1.IntentionsClient
	page func(after string, limit int) (page []*identity.Intention, next string)
}

// ListIntentions filters by managed_by only. A page may be empty without being the last.
func (o localIntentions) ListIntentions(
	_ context.Context, req *adminv1.ListIntentionsRequest, _ ...grpc.CallOption,
) (*adminv1.ListIntentionsResponse, error) {
	page, next := o.page(req.PageToken, int(req.PageSize))
	out := &adminv1.ListIntentionsResponse{NextPageToken: next}
	for _, r := range page {
		if strings.HasPrefix(r.ManagedBy, req.ManagedBy) {
			out.Intentions = append(out.Intentions, api.IntentionToWire(r))
		}
	}
	return out, nil
}
