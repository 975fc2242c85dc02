package node

import (
	"testing"

	"countersign.io/countersign/cmd/internal/clitest/clidoc"
)

func TestRecordOfFlags(t *testing.T) {
	clidoc.CheckRecord(t, "testdata/flags.txt", clidoc.RecordFlags(newRoot), docFlags)
}
