package state

import (
	"os"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

func TestCredentialFile(t *testing.T) {
	_, dir := unsavedStore(t)
	id := spiffeid.RequireFromString("spiffe://example.org/countersign/agent/tpm/a")
	if dir.CredentialDiffers(id, "/dev/tpmrm0") {
		t.Error("without a file the setting differs, want it to count as unchanged")
	}
	if err := dir.SaveCredential(id, "/dev/tpmrm0"); err != nil {
		t.Fatal(err)
	}
	sample := must(os.ReadFile("testdata/credential.json"))
	if got := must(os.ReadFile(dir.credentialPath())); string(got)+"\n" != string(sample) {
		t.Errorf("the file holds %s, want %s", got, sample)
	}
	for setting, want := range map[string]bool{"/dev/tpmrm0": false, "/dev/tpmrm1": true} {
		if got := dir.CredentialDiffers(id, setting); got != want {
			t.Errorf("%s differs: %t, want %t", setting, got, want)
		}
	}
	if dir.CredentialDiffers(must(id.AppendSegments("b")), "/dev/tpmrm1") {
		t.Error("the file of another agent counts, want it ignored")
	}
}
