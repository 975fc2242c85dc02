package control

import (
	"context"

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

// Rules reads rules without an audit record. *server.Server implements it.
type Rules interface {
	ListIntentions(context.Context, *adminv1.ListIntentionsRequest) (*adminv1.ListIntentionsResponse, error)
	IntentionStatus(context.Context, *adminv1.IntentionStatusRequest) (*adminv1.IntentionStatusResponse, error)
}

// localIntentions is to rules what localAdmin is to entries.
type localIntentions struct {
	adminv1.IntentionsClient
	own Rules
}

func (o localIntentions) ListIntentions(
	ctx context.Context, req *adminv1.ListIntentionsRequest, _ ...grpc.CallOption,
) (*adminv1.ListIntentionsResponse, error) {
	return o.own.ListIntentions(ctx, req)
}

func (o localIntentions) IntentionStatus(
	ctx context.Context, req *adminv1.IntentionStatusRequest, _ ...grpc.CallOption,
) (*adminv1.IntentionStatusResponse, error) {
	return o.own.IntentionStatus(ctx, req)
}
