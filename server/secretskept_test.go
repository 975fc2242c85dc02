package server

import (
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/server/servertest"
)

func TestKeptReadsAreCheckedOneByOne(t *testing.T) {
	w := newSecretsWorld(t)
	read := func(s secretv1.Broker_ReadSecretsClient, name string) (*secretv1.ReadSecretsResponse, error) {
		_ = s.Send(&secretv1.ReadSecretsRequest{ // Recv tells why it failed
			Read: &secretv1.ReadSecretRequest{Evidence: uidEvidence(1), Get: &secretv1.GetRequest{Name: name}},
		})
		return s.Recv()
	}
	ids := map[string]bool{}
	open := func() secretv1.Broker_ReadSecretsClient {
		s, err := w.broker.ReadSecrets(servertest.Context(t))
		w.state.Must(err)
		if resp, err := read(s, "bank/a"); codes.Code(resp.GetRead().GetRefused().GetCode()) != codes.PermissionDenied {
			t.Fatalf("without a policy: %v, %v", resp, err)
		}
		for range 2 {
			resp, err := read(s, "shop/a")
			all := w.audit.Find(audit.ReadSecret, audit.OK)
			if string(resp.GetRead().GetSecret().GetValue()) != secretValue || ids[resp.RequestId] ||
				len(all) != len(ids)+1 || all[len(ids)].RequestID != resp.RequestId {
				t.Fatalf("%v, %v, with the records %+v", resp, err, all)
			}
			ids[resp.RequestId] = true
		}
		return s
	}

	s := open()
	w.state.Must(s.Send(&secretv1.ReadSecretsRequest{}))
	servertest.WantCode(t, servertest.ErrOf(s.Recv()), codes.InvalidArgument, "neither selectors nor a token")

	s = open()
	w.audit.Set(func() { w.audit.Deaf = servertest.ErrAuditDown })
	servertest.WantCode(t, servertest.ErrOf(read(s, "shop/a")), codes.Unavailable)
	w.audit.Set(func() { w.audit.Deaf = nil })

	guest, err := secretv1.NewBrokerClient(w.dial(t, nil)).ReadSecrets(servertest.Context(t))
	w.state.Must(err)
	servertest.WantCode(t, servertest.ErrOf(read(guest, "shop/a")), codes.Unauthenticated)

	late, banned := open(), open()
	const year = int64(365 * 24 * time.Hour)
	w.ahead.Add(year)
	servertest.WantCode(t, servertest.ErrOf(read(late, "shop/a")), codes.Unauthenticated, "expired")
	w.ahead.Add(-year)

	w.state.Must(servertest.ErrOf(w.admin(t).BanAgent(t.Context(), &adminv1.NameRequest{Name: w.node.ID})))
	records, counted := len(w.audit.Find(audit.ReadSecret, audit.Refused)), w.srv.rpc.Refusals()[codes.PermissionDenied]
	servertest.WantCode(t, servertest.ErrOf(read(banned, "shop/a")), codes.PermissionDenied, "banned")
	all, trailer := w.audit.Find(audit.ReadSecret, audit.Refused), banned.Trailer().Get(api.RequestIDKey)
	if len(all) != records+1 || all[records].RequestID != trailer[len(trailer)-1] ||
		w.srv.rpc.Refusals()[codes.PermissionDenied] != counted+1 {
		t.Errorf("want one record and one count: %+v, %v, %v", all[records:], trailer, w.srv.rpc.Refusals())
	}
	w.wantNoSecrets(t, nil, secretValue)
}
