package client

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
)

// Reporting is a connection on which a change reports who gains and who loses. It is for one call at a time.
type Reporting struct {
	grpc.ClientConnInterface
	// Effects is the last report. It is nil if there was none.
	Effects *adminv1.PreviewResponse
	mode    string
}

// AskEffects wraps a connection. With strict, the member refuses a change that has a warning.
func AskEffects(conn grpc.ClientConnInterface, strict bool) *Reporting {
	if strict {
		return &Reporting{ClientConnInterface: conn, mode: api.EffectsStrict}
	}
	return &Reporting{ClientConnInterface: conn, mode: api.EffectsReport}
}

// Strictly returns a context in which the member refuses any change that has a warning.
func Strictly(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, api.EffectsKey, api.EffectsStrict)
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
