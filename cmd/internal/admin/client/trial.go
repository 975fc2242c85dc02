package client

import (
	"context"
	"errors"
	"path"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// Trial turns a command into its dry run. The command makes its calls as usual, and the connection lets only reads
// and previews through. Every other call counts as a change, and the member gets that call's preview instead.
//
// A few previews answer as the change would, so the command goes on and prints that answer. All others answer with a
// PreviewResponse. The trial keeps that, and fails the call so that the command goes no further.
type Trial struct {
	// Preview is what the call would have done. It is nil if the member would have refused it, or none was stopped.
	Preview *adminv1.PreviewResponse
	// Warnings are those that the command itself has found, which the member's preview lacks.
	Warnings []string
}

// previews has the changes that Preview.Try does not take, with the calls that preview them. Each takes the request of
// its change, and answers with a PreviewResponse. A handler that acts outside the store, as RemoveMember does on Raft,
// must never be tried, because a trial stops only the store's writes.
var previews = map[string]string{
	adminv1.Admin_CreateEntry_FullMethodName:          adminv1.Preview_CreateEntry_FullMethodName,
	adminv1.Admin_UpdateEntry_FullMethodName:          adminv1.Preview_UpdateEntry_FullMethodName,
	adminv1.Admin_DeleteEntry_FullMethodName:          adminv1.Preview_DeleteEntry_FullMethodName,
	adminv1.Admin_AddKubeCluster_FullMethodName:       adminv1.Preview_AddKubeCluster_FullMethodName,
	adminv1.Admin_DeleteKubeCluster_FullMethodName:    adminv1.Preview_DeleteKubeCluster_FullMethodName,
	adminv1.Admin_BanAgent_FullMethodName:             adminv1.Preview_BanAgent_FullMethodName,
	adminv1.Admin_EvictAgent_FullMethodName:           adminv1.Preview_EvictAgent_FullMethodName,
	adminv1.Admin_RemoveMember_FullMethodName:         adminv1.Preview_RemoveMember_FullMethodName,
	adminv1.Admin_RotateSeal_FullMethodName:           adminv1.Preview_RotateSeal_FullMethodName,
	adminv1.Admin_DropSeal_FullMethodName:             adminv1.Preview_DropSeal_FullMethodName,
	adminv1.Secrets_SetSecretPolicy_FullMethodName:    adminv1.Preview_SetSecretPolicy_FullMethodName,
	adminv1.Secrets_DeleteSecretPolicy_FullMethodName: adminv1.Preview_DeleteSecretPolicy_FullMethodName,
	adminv1.Providers_AddProvider_FullMethodName:      adminv1.Providers_PreviewAddProvider_FullMethodName,
	adminv1.Providers_DeleteProvider_FullMethodName:   adminv1.Providers_PreviewDeleteProvider_FullMethodName,
}

type trialKey struct{}

// Begin returns a context whose calls belong to the trial.
func (t *Trial) Begin(ctx context.Context) context.Context {
	return context.WithValue(ctx, trialKey{}, t)
}

// TrialFrom returns the trial that a context belongs to, or nil.
func TrialFrom(ctx context.Context) *Trial {
	t, _ := ctx.Value(trialKey{}).(*Trial)
	return t
}

var errTried = errors.New("this is a dry run, which makes no change")

// changesNothing reports whether a method is a read or a preview. An unknown method counts as a change.
func changesNothing(method string) bool {
	service, name := path.Split(method)
	for _, prefix := range []string{"Get", "List", "Describe", "Preview"} {
		if strings.HasPrefix(name, prefix) {
			return true
		}
	}
	return strings.HasSuffix(name, "Status") || strings.HasSuffix(service, ".Preview/") ||
		method == adminv1.Manifests_Diff_FullMethodName || method == adminv1.Checkup_Clock_FullMethodName
}

// tryCalls is the interceptor that replaces a change in a trial by its preview.
func tryCalls(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, next grpc.UnaryInvoker,
	opts ...grpc.CallOption) error {
	t := TrialFrom(ctx)
	if t == nil || changesNothing(method) {
		return next(ctx, method, req, reply, conn, opts...)
	}

	request := req.(proto.Message).ProtoReflect()
	if field := request.Descriptor().Fields().ByName("dry_run"); field != nil {
		request.Set(field, protoreflect.ValueOfBool(true))
		return next(ctx, method, req, reply, conn, opts...)
	}
	if _, ok := req.(*adminv1.PutIntentionRequest); ok {
		return next(ctx, adminv1.Intentions_PreviewIntention_FullMethodName, req, reply, conn, opts...)
	}
	return t.stopAt(ctx, conn, method, request.Interface())
}

// tryStreams is tryCalls for streams. Only RotateSeal has a preview, and its request is empty.
func tryStreams(ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, next grpc.Streamer,
	opts ...grpc.CallOption) (grpc.ClientStream, error) {
	switch t := TrialFrom(ctx); {
	case t == nil || changesNothing(method):
		return next(ctx, desc, conn, method, opts...)
	case method == adminv1.Admin_RotateSeal_FullMethodName:
		return nil, t.stopAt(ctx, conn, method, &adminv1.Empty{})
	}
	return nil, errTried
}

// stopAt asks what a change would do. It always returns an error.
func (t *Trial) stopAt(ctx context.Context, conn *grpc.ClientConn, method string, req proto.Message) error {
	call, ok := previews[method]
	if !ok {
		raw, err := proto.Marshal(req)
		if err != nil {
			return err
		}
		defer clear(raw) // it may hold a secret's value
		call, req = adminv1.Preview_Try_FullMethodName, &adminv1.TryRequest{Method: method, Request: raw}
	}

	preview := &adminv1.PreviewResponse{}
	if err := conn.Invoke(ctx, call, req, preview); err != nil {
		return err
	}
	t.Preview = preview
	return errTried
}
