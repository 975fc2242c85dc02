package admin

import (
	"testing"

	"countersign.io/countersign/cmd/internal/clitest/clidoc"
)

var docFlags = clidoc.NewFlags()

func TestCLIPage(t *testing.T) { clidoc.CheckPage(t, newRoot(), docFlags) }

func TestManPages(t *testing.T) { clidoc.CheckMan(t, newRoot(), docFlags) }

func TestEveryCommandIsWhole(t *testing.T) {
	clidoc.CheckWhole(t, newRoot(), 30, "countersign server run", "countersign server allow-new-ca", "countersign dev",
		"countersign install kube", "countersign login", "countersign logout", "countersign context use",
		"countersign context unset", "countersign context delete", "countersign import spire",
		"countersign import consul", "countersign import vault",
		"countersign uninstall kube", "countersign mesh export", "countersign mesh import", "countersign inject")
}

func TestManualParses(t *testing.T) { clidoc.CheckManual(t, newRoot) }

func TestAdviceParses(t *testing.T) { clidoc.CheckAdvice(t, newRoot()) }
