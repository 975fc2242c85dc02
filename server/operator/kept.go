package operator

import (
	"context"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/server/rpc"
)

// KeptEntries serves changes of entries on kept streams.
type KeptEntries struct {
	adminv1.UnimplementedEntriesServer
	Service *Service
	RPC     *rpc.Server
}

// Create serves each message as a call of CreateEntry.
func (k KeptEntries) Create(stream adminv1.Entries_CreateServer) error {
	return k.serve(stream, adminv1.Admin_CreateEntry_FullMethodName, k.Service.CreateEntry)
}

// Update serves each message as a call of UpdateEntry.
func (k KeptEntries) Update(stream adminv1.Entries_UpdateServer) error {
	return k.serve(stream, adminv1.Admin_UpdateEntry_FullMethodName, k.Service.UpdateEntry)
}

func (k KeptEntries) serve(stream adminv1.Entries_CreateServer, method string,
	handler func(context.Context, *adminv1.Entry) (*adminv1.Entry, error)) error {
	return rpc.ServeKept(k.RPC, stream, method, handler,
		func(e *adminv1.Entry, _ string) *adminv1.Entry { return e },
		func(m *adminv1.EntryCall) (*adminv1.Entry, time.Duration) {
			return m.Entry, time.Duration(m.TimeoutMs) * time.Millisecond
		})
}
