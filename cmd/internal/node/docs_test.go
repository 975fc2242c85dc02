package node

import (
	"testing"

	"countersign.io/countersign/cmd/internal/clitest/clidoc"
)

var docFlags = clidoc.NewFlags()

func TestCLIPage(t *testing.T) { clidoc.CheckPage(t, newRoot(), docFlags) }

func TestManPages(t *testing.T) { clidoc.CheckMan(t, newRoot(), docFlags) }

func TestEveryCommandIsWhole(t *testing.T) {
	clidoc.CheckWhole(t, newRoot(), 7, "countersign-agent run", "countersign-agent sidecar",
		"countersign-agent proxy", "countersign-agent exec", "countersign-agent gateway", "countersign-agent files",
		"countersign-agent envoy bootstrap", "countersign-agent envoy rbac", "countersign-agent cloud aws",
		"countersign-agent cloud azure", "countersign-agent cloud google", "countersign-agent kms")
}

func TestManualParses(t *testing.T) { clidoc.CheckManual(t, newRoot) }

func TestAdviceParses(t *testing.T) { clidoc.CheckAdvice(t, newRoot()) }
