package world

import (
	"reflect"
	"testing"

	"countersign.io/countersign/server"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/admin/scopes"
	"countersign.io/countersign/server/authority"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/cluster/clock"
	"countersign.io/countersign/server/cluster/membership"
	"countersign.io/countersign/server/identities/admission"
	"countersign.io/countersign/server/identities/federations"
	"countersign.io/countersign/server/identities/issuance"
	"countersign.io/countersign/server/identities/providers"
	"countersign.io/countersign/server/identities/push"
	"countersign.io/countersign/server/kube/owncluster"
	"countersign.io/countersign/server/mesh/directory"
)

// Services are the parts of the member that tests call directly.
type Services struct {
	Access      *access.Service
	Admission   *admission.Service
	Authority   *authority.Service
	Clock       *clock.Service
	Directory   *directory.Service
	Federations *federations.Service
	Issuance    *issuance.Service
	Ledger      *livesvids.Ledger
	Membership  *membership.Service
	OwnCluster  *owncluster.Service
	Providers   *providers.Service
	Push        *push.Service
	RPC         *rpc.Server
	Scopes      *scopes.Service
}

// servicesOf finds each service by its type among the server's private fields. The server must not export them, because
// its owner could then change the state without authorization and without an audit record.
func servicesOf(t testing.TB, srv *server.Server) (found Services) {
	t.Helper()
	byType := map[reflect.Type]reflect.Value{}
	for field, value := range reflect.ValueOf(srv).Elem().Fields() {
		byType[field.Type] = reflect.NewAt(field.Type, value.Addr().UnsafePointer()).Elem()
	}

	for field, value := range reflect.ValueOf(&found).Elem().Fields() {
		service, ok := byType[field.Type]
		if !ok {
			t.Fatalf("the server has no field of type %s, want one", field.Type)
		}
		value.Set(service)
	}
	return found
}
