package cluster

import (
	"cmp"
	"os"
	"path/filepath"
	"strings"
)

// Tool returns where integration/tools/install puts a file. The path begins with the tool's name: "helm/bin/helm".
func Tool(path string) string {
	name, file, _ := strings.Cut(path, "/")
	cache := cmp.Or(os.Getenv("XDG_CACHE_HOME"), filepath.Join(os.Getenv("HOME"), ".cache"))
	return filepath.Join(cache, "countersign", "tools", ToolName(name), file)
}

// ToolName returns the tool to use for a name. KUBERNETES=latest selects the Kubernetes that is built from source, and
// CONTAINERD=latest selects containerd 2.
func ToolName(name string) string {
	if (name == "kubernetes" || name == "containerd") && os.Getenv(strings.ToUpper(name)) == "latest" {
		return name + "-latest"
	}
	return name
}
