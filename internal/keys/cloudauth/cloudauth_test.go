package cloudauth

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// The tests of package seal try the errors of the real SDKs.
func TestOnlyABadCredentialIsRejected(t *testing.T) {
	const noToken = "transport: per-RPC creds failed due to error: "
	for err, want := range map[error]bool{
		status.Error(codes.Unauthenticated, "invalid credentials"):           true,
		status.Error(codes.Unauthenticated, noToken+`auth: "invalid_grant"`): true,
		status.Error(codes.Unauthenticated, noToken+"connection refused"):    false,
		status.Error(codes.PermissionDenied, "denied"):                       false,
		errors.New("no key is named invalid_grant"):                          false,
	} {
		if got := Rejected(fmt.Errorf("signing: %w", err)); got != want {
			t.Errorf("Rejected(%v) = %t, want %t", err, got, want)
		}
	}
}

type signatureError string

func (e signatureError) Error() string   { return string(e) }
func (signatureError) ErrorCode() string { return "InvalidSignatureException" }

func TestWrongClockIsNoRejection(t *testing.T) {
	for err, want := range map[signatureError]bool{
		"Signature expired: 20270102T100000Z":         false,
		"Signature not yet current: 20270102T120000Z": false,
		"the signature does not match":                true,
	} {
		if got := Rejected(fmt.Errorf("signing: %w", err)); got != want {
			t.Errorf("Rejected(%v) = %t, want %t", err, got, want)
		}
	}
}

func TestFiles(t *testing.T) {
	t.Setenv("AWS_WEB_IDENTITY_TOKEN_FILE", "/aws")
	t.Setenv("GOOGLE_APPLICATION_CREDENTIALS", "/google")
	t.Setenv("AZURE_FEDERATED_TOKEN_FILE", "/azure")
	for uri, want := range map[string]string{
		"awskms:alias/k?region=r":                 "/aws",
		"awskms:key-id=k;credentials-file=/own":   "/own",
		"cloudkms:projects/p":                     "/google",
		"gcpkms:projects/p?credentials=/my%20own": "/my own",
		"azurekeyvault:v/k":                       "/azure",
	} {
		if got := Files(uri); !slices.Contains(got, want) {
			t.Errorf("Files(%q) = %q, want %q among them", uri, got, want)
		}
	}
	if got := Files("transit:transit/k"); got != nil {
		t.Errorf("a key in Vault has the files %q, want none", got)
	}
}
