package client

import (
	"context"
	"fmt"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/protocol/callmeta"
	"countersign.io/countersign/internal/state/featurelevel"
)

// Reporting is a connection on which a change reports who gains and who loses. It is for one call at a time.
type Reporting struct {
	grpc.ClientConnInterface
	// Effects is the last report. It is nil if there was none.
	Effects *adminv1.PreviewResponse
	mode    string
}

// AskEffects wraps a connection. With strict, the member refuses a change that has a warning.
func AskEffects(ctx context.Context, conn grpc.ClientConnInterface, strict bool) (*Reporting, error) {
	if !strict {
		return &Reporting{ClientConnInterface: conn, mode: api.EffectsReport}, nil
	}
	if err := needStrict(ctx, conn, featurelevel.Effects); err != nil {
		return nil, err
	}
	return &Reporting{ClientConnInterface: conn, mode: api.EffectsStrict}, nil
}

// StrictlyAt returns a context in which the member refuses any change that has a warning. level is the feature level
// from which members judge that kind of change.
func StrictlyAt(ctx context.Context, conn grpc.ClientConnInterface, level uint32) (context.Context, error) {
	err := needStrict(ctx, conn, level)
	return metadata.AppendToOutgoingContext(ctx, api.EffectsKey, api.EffectsStrict), err
}

func needStrict(ctx context.Context, conn grpc.ClientConnInterface, level uint32) error {
	// A cluster's level only rises, so this holds for whichever member takes the change. The member knows it without
	// the others, so one that is down delays no strict ban.
	st, err := adminv1.NewAdminClient(conn).ClusterStatus(callmeta.WithWaitLimit(ctx, 0), &adminv1.Empty{})
	if err != nil {
		return fmt.Errorf("checking whether every member supports --strict: %w", api.FromStatus(err))
	}
	if st.Level < level {
		return fmt.Errorf("%w: --strict is not available until the upgrade of all members is finished, so nothing "+
			"was changed. To see the members' versions, run: `countersign cluster status`", identity.ErrPrecondition)
	}
	return nil
}

// Invoke makes a call, and keeps its report.
func (r *Reporting) Invoke(ctx context.Context, method string, req, reply any, options ...grpc.CallOption) error {
	var trailer metadata.MD
	ctx = metadata.AppendToOutgoingContext(ctx, api.EffectsKey, r.mode)
	err := r.ClientConnInterface.Invoke(ctx, method, req, reply, append(options, grpc.Trailer(&trailer))...)
	effects := &adminv1.PreviewResponse{}
	if raw := trailer.Get(api.EffectsTrailer); len(raw) == 1 && proto.Unmarshal([]byte(raw[0]), effects) == nil {
		r.Effects = effects
	}
	return err
}
