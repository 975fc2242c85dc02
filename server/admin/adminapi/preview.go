package adminapi

import (
	"context"
	"strings"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
)

// Previews describes what a change would do, by trying its handler. A concurrent change can still make the real call
// fail.
type Previews struct {
	*Service
}

// CreateEntry previews a new entry.
func (s Previews) CreateEntry(ctx context.Context, req *adminv1.Entry) (*adminv1.PreviewResponse, error) {
	return write.Preview(ctx, s.Service.CreateEntry, req)
}

// UpdateEntry previews a change of an entry.
func (s Previews) UpdateEntry(ctx context.Context, req *adminv1.Entry) (*adminv1.PreviewResponse, error) {
	return write.Preview(ctx, s.Service.UpdateEntry, req)
}

// DeleteEntry previews the end of an entry.
func (s Previews) DeleteEntry(ctx context.Context, req *adminv1.NameRequest) (*adminv1.PreviewResponse, error) {
	return write.Preview(ctx, s.Service.DeleteEntry, req)
}

// AddKubeCluster previews a registration.
func (s Previews) AddKubeCluster(ctx context.Context, req *adminv1.KubeCluster) (*adminv1.PreviewResponse, error) {
	return write.Preview(ctx, s.Service.AddKubeCluster, req)
}

// DeleteKubeCluster previews the end of a registration.
func (s Previews) DeleteKubeCluster(ctx context.Context, req *adminv1.NameRequest) (*adminv1.PreviewResponse, error) {
	return write.Preview(ctx, s.Service.DeleteKubeCluster, req)
}

// BanAgent previews a ban.
func (s Previews) BanAgent(ctx context.Context, req *adminv1.NameRequest) (*adminv1.PreviewResponse, error) {
	return write.Preview(ctx, s.Service.BanAgent, req)
}

// EvictAgent previews an eviction, or the end of a ban.
func (s Previews) EvictAgent(ctx context.Context, req *adminv1.NameRequest) (*adminv1.PreviewResponse, error) {
	return write.Preview(ctx, s.Service.EvictAgent, req)
}

func summarizeEntry(r *effects.Report, old, next *identity.Entry) {
	switch {
	case old == nil:
		r.Summarize("an entry would be created")
	case next == nil:
		r.Summarize("entry %s would be deleted", old.ID)
	case len(changedFields(old, next)) == 0:
		r.Summarize("nothing would change")
	default:
		r.Summarize("entry %s would change: %s", old.ID, strings.Join(changedFields(old, next), ", "))
	}
}

// changedFields names the fields that differ, as they are called on the wire.
func changedFields(a, b *identity.Entry) (out []string) {
	x, y := api.EntryToWire(a), api.EntryToWire(b)
	x.Revision, y.Revision, x.CreatedAt, y.CreatedAt = 0, 0, nil, nil
	fields := x.ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		f := fields.Get(i)
		if x.ProtoReflect().Has(f) != y.ProtoReflect().Has(f) ||
			!x.ProtoReflect().Get(f).Equal(y.ProtoReflect().Get(f)) {
			out = append(out, string(f.Name()))
		}
	}
	return out
}
