//go:build gcp

package seal

import (
	"context"
	"errors"
	"fmt"
	"net"
	"testing"

	kms "cloud.google.com/go/kms/apiv1"
	"cloud.google.com/go/kms/apiv1/kmspb"
	"google.golang.org/api/option"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
)

// The errors are those of DetectDefault in cloud.google.com/go/auth, and of gRPC when it gets no token.
func TestGCPWaitsForCredentials(t *testing.T) {
	for err, want := range map[error]bool{
		errors.New("credentials: could not find default credentials"): true,
		status.Error(codes.Unauthenticated, "per-RPC creds failed"):   true,
		status.Error(codes.NotFound, "no such key"):                   false,
		status.Error(codes.PermissionDenied, "denied"):                false,
	} {
		if gcpBusy(fmt.Errorf("asking: %w", err)) != want {
			t.Errorf("%v: want waiting to be %t", err, want)
		}
	}
}

// failingKMS answers with the status code that is the key's name.
type failingKMS struct {
	kmspb.UnimplementedKeyManagementServiceServer
}

func (failingKMS) GetCryptoKey(_ context.Context, r *kmspb.GetCryptoKeyRequest) (*kmspb.CryptoKey, error) {
	var code codes.Code
	if err := code.UnmarshalJSON([]byte(`"` + r.Name + `"`)); err != nil {
		return nil, err
	}
	return nil, status.Error(code, "no")
}

func TestGCPWaitsAtItsFirstCall(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer()
	kmspb.RegisterKeyManagementServiceServer(server, failingKMS{})
	go server.Serve(l)
	defer server.Stop()
	conn, err := grpc.NewClient(l.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	client, err := kms.NewKeyManagementClient(t.Context(), option.WithGRPCConn(conn), option.WithoutAuthentication())
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	k := &cloudKEK{busy: gcpBusy}
	for code, want := range map[string]bool{
		"RESOURCE_EXHAUSTED": true, "INTERNAL": true, "UNAUTHENTICATED": true,
		"NOT_FOUND": false, "PERMISSION_DENIED": false,
	} {
		if err := checkGCPKey(t.Context(), client, code); err == nil || k.isAway(err) != want {
			t.Errorf("%s: %v; want an error, and waiting to be %t", code, err, want)
		}
	}
}
