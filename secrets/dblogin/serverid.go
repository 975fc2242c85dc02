package dblogin

import (
	"crypto/tls"
	"errors"
	"fmt"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

// ServerIDError says that the server's SVID is valid for its address, but does not have the expected SPIFFE ID.
type ServerIDError struct {
	Got  spiffeid.ID
	Want string // empty: no ID was named
}

func (e *ServerIDError) Error() string {
	const advice = "The password was not sent. If that is the database's own ID, give it with --server-id"
	if e.Want == "" {
		return fmt.Sprintf("the server presents an SVID for %s, but no SPIFFE ID is set for it. %s", e.Got, advice)
	}
	return fmt.Sprintf("the server presents an SVID for %s, expected %s. %s", e.Got, e.Want, advice)
}

func (t Target) checkServerID() error {
	if t.ServerID == "" {
		return nil
	}
	if t.NoTLS {
		return errors.New("a server's SPIFFE ID cannot be checked when TLS is turned off. Remove --server-id with " +
			"\"database update\", or keep TLS on")
	}
	if id, err := spiffeid.FromString(t.ServerID); err != nil || id.Path() == "" || len(t.ServerID) > maxServerID {
		return errors.New("--server-id must be a workload's SPIFFE ID, such as spiffe://example.org/db")
	}
	return nil
}

// maxServerID is the limit of section 2.3 of the SPIFFE ID standard.
const maxServerID = 2048

// verifyServerID runs after the chain and the host name have been verified, and before any password is sent.
//
// The host name does not identify a server that presents an SVID. Anyone who may create an entry or mint an SVID can
// get one with the database's name or address, and would then be given the management account's password. A certificate
// without a SPIFFE ID comes from another CA in the file, which vouches for host names.
func (t Target) verifyServerID(state tls.ConnectionState) error {
	if t.ServerID == "" && !t.NeedsID {
		return nil
	}
	for _, uri := range state.PeerCertificates[0].URIs {
		if uri.Scheme != "spiffe" {
			continue
		}
		id, err := spiffeid.FromURI(uri)
		if err != nil {
			return fmt.Errorf("the server's certificate has an invalid SPIFFE ID: %w", err)
		}
		if id.String() != t.ServerID {
			return &ServerIDError{Got: id, Want: t.ServerID}
		}
	}
	return nil
}
