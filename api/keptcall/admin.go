package keptcall

import (
	"context"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// Admin returns a client of a member's admin socket, for a caller that writes many entries. It keeps up to 64 streams
// of the connection. Requests with call options are calls.
func Admin(conn grpc.ClientConnInterface) adminv1.AdminClient {
	return &admin{AdminClient: adminv1.NewAdminClient(conn), conn: conn}
}

type admin struct {
	adminv1.AdminClient
	conn             grpc.ClientConnInterface
	creates, updates streams
}

// CreateEntry creates an entry.
func (a *admin) CreateEntry(ctx context.Context, e *adminv1.Entry, opts ...grpc.CallOption) (*adminv1.Entry, error) {
	if len(opts) == 0 {
		if got, err := a.write(ctx, &a.creates, adminv1.Entries_Create_FullMethodName, e); err != errCall {
			return got, err
		}
	}
	return a.AdminClient.CreateEntry(ctx, e, opts...)
}

// UpdateEntry replaces an entry.
func (a *admin) UpdateEntry(ctx context.Context, e *adminv1.Entry, opts ...grpc.CallOption) (*adminv1.Entry, error) {
	if len(opts) == 0 {
		if got, err := a.write(ctx, &a.updates, adminv1.Entries_Update_FullMethodName, e); err != errCall {
			return got, err
		}
	}
	return a.AdminClient.UpdateEntry(ctx, e, opts...)
}

func (a *admin) write(ctx context.Context, on *streams, method string, e *adminv1.Entry) (*adminv1.Entry, error) {
	got := new(adminv1.Entry)
	return asCall(got, on.try(ctx, a.conn, method, &adminv1.EntryCall{Entry: e, TimeoutMs: timeoutOf(ctx)}, got))
}
