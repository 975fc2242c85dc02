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
}

// AskEffects wraps a connection.
func AskEffects(conn grpc.ClientConnInterface) *Reporting {
	return &Reporting{ClientConnInterface: conn}
}

// Strictly returns a context in which the member refuses any change that has a warning.
func Strictly(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, api.EffectsKey, api.EffectsStrict)
}

// Invoke makes a call, and keeps its report.
func (r *Reporting) Invoke(ctx context.Context, method string, req, reply any, options ...grpc.CallOption) error {
	// A strict call gets the report anyway.
	if asked, _ := metadata.FromOutgoingContext(ctx); len(asked.Get(api.EffectsKey)) == 0 {
		ctx = metadata.AppendToOutgoingContext(ctx, api.EffectsKey, api.EffectsReport)
	}

	var trailer metadata.MD
	err := r.ClientConnInterface.Invoke(ctx, method, req, reply, append(options, grpc.Trailer(&trailer))...)
	effects := &adminv1.PreviewResponse{}
	if raw := trailer.Get(api.EffectsTrailer); len(raw) == 1 && proto.Unmarshal([]byte(raw[0]), effects) == nil {
		r.Effects = effects
	}
	return err
}
