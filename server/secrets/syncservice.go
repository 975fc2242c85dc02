package secrets

import (
	"context"
	"fmt"
	"strings"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
)

// This file reads secrets for the SecretSyncs of a kube cluster whose controller runs outside the members.
//
// The call gives an admin no new power: it needs the role and the scope that GetSecret needs for the same name, and the
// policies for the service account then narrow that.

const (
	resourcePrefix = "SecretSync "
	// maxSelectors has room for a namespace with 500 labels, each of which gives two.
	maxSyncSelectors = 1024
)

// SyncService serves the SecretSyncs API.
type SyncService struct {
	adminv1.UnsafeSecretSyncsServer
	// Read is ReadForSync of secrets.Service.
	Read func(ctx context.Context, resource string, sel []identity.Selector,
		name, have string) (*secretv1.Secret, time.Time, error)
	// Record is that of rpc.Server.
	Record func(context.Context, ...audit.Event) error
}

// ReadForSync records a value twice: as the resource's read, and under the admin who names that resource.
func (s SyncService) ReadForSync(ctx context.Context,
	req *adminv1.ReadForSyncRequest) (*adminv1.ReadForSyncResponse, error) {
	if !strings.HasPrefix(req.Resource, resourcePrefix) || len(req.Selectors) > maxSyncSelectors {
		return nil, fmt.Errorf("%w: the SecretSync's request has an invalid resource name (expected %q) or more than "+
			"%d selectors. Check whether its namespace has too many labels",
			identity.ErrInvalid,
			resourcePrefix+"CLUSTER/NAMESPACE/NAME", maxSyncSelectors)
	}
	var sel []identity.Selector
	for _, text := range req.Selectors {
		// They are only compared, and ParseSelector is stricter than Kubernetes is about labels.
		if !strings.HasPrefix(text, "k8s:") || len(text) > identity.MaxSelectorBytes {
			return nil, fmt.Errorf("%w: %+.80q is not a valid \"k8s:\" selector", identity.ErrInvalid, text)
		}
		sel = append(sel, identity.Selector(text))
	}
	resource := rpc.ShortText(req.Resource)
	got, until, err := s.Read(ctx, resource, identity.SortSelectors(sel), req.Name, req.Have)
	if err == nil && len(got.Value) > 0 {
		err = s.Record(ctx, audit.Event{
			Action: rpc.RowOf(adminv1.SecretSyncs_ReadForSync_FullMethodName).Action, Outcome: audit.OK,
			Subjects: []string{req.Name}, Details: audit.Details{{Key: "resource", Value: resource}},
		})
	}
	if err != nil {
		return nil, err
	}
	return &adminv1.ReadForSyncResponse{Secret: got, Until: api.TimeToWire(until)}, nil
}
