package admin

import (
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"testing"
	"time"

	"github.com/rogpeppe/go-internal/testscript"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/internal/testing/spiretest"
)

// startSPIRE is "spire NAME TRUST-DOMAIN". It starts a stand-in for SPIRE's server, sets $NAME to its address, and
// mints the SVID for a migration into the folder NAME. $NAME_KID is the ID of its JWT key, and NAME-audit is a log of
// member ca-1 that SPIRE's key has signed.
func startSPIRE(t *testing.T, ts *testscript.TestScript, args []string) {
	s := spiretest.New(t, args[1])
	s.MintInto(ts.MkAbs(args[0]), spiretest.MigrationPath)
	ts.Setenv(args[0], s.Address)
	ts.Setenv(args[0]+"_KID", s.Active().KeyID)

	forger := s.Active().SVID("/countersign/member/ca-1")
	l, err := audit.New(audit.Config{
		Member: "ca-1", Dir: ts.MkAbs(args[0] + "-audit"), Reserve: 1 << 16, Deadline: time.Minute,
		Sign: func(data []byte) ([]byte, [][]byte, error) {
			sum := sha256.Sum256(data)
			signature, err := forger.PrivateKey.(crypto.Signer).Sign(rand.Reader, sum[:], crypto.SHA256)
			return signature, forger.Certificate, err
		},
	})
	ts.Check(err)
	writeRecords(t, ts, l)
}
