package harness

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/node"
)

// AppImage has the static programs that play applications; its entry is a program by its path.
const AppImage = "node.test/app:1"

// nodes are those that this process has started; TestMain ends them.
var nodes struct {
	sync.Mutex
	all []*node.Node
}

func closeNodes() {
	nodes.Lock()
	defer nodes.Unlock()
	for _, n := range nodes.all {
		if err := errors.Join(n.Close(), os.RemoveAll(n.Dir())); err != nil {
			fmt.Fprintln(os.Stderr, err)
		}
	}
	nodes.all = nil
}

func StartNode(edits ...func(*node.Config)) (n *node.Node, err error) {
	programs, err := BuildStatic()
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(context.Background(), 4*time.Minute)
	defer cancel()
	dir, err := os.MkdirTemp("", "cs-n-")
	if err != nil {
		return nil, err
	}
	conf := node.Config{
		Dir: dir, Hold: filepath.Join(programs, "hold"),
		Pause:  filepath.Join(programs, "pod"),
		Issuer: KubeIssuer,
	}
	for _, edit := range edits {
		edit(&conf)
	}
	n, err = node.Start(ctx, conf)
	if err != nil {
		return nil, errors.Join(err, os.RemoveAll(dir))
	}
	nodes.Lock()
	nodes.all = append(nodes.all, n)
	nodes.Unlock()
	return n, n.Build(ctx, AppImageOf(programs))
}

// AppImageOf makes AppImage from a folder of static programs.
func AppImageOf(programs string) node.Image {
	app := node.Image{Name: AppImage}
	for _, p := range []string{"pod", "other", "workload", "countersign-agent"} {
		app.Programs = append(app.Programs, filepath.Join(programs, p))
	}
	return app
}

// NginxImage is Debian's nginx with its libraries, in the place of the image that most would take.
func NginxImage(t *testing.T) node.Image {
	t.Helper()
	program := cluster.Tool("nginx/usr/sbin/nginx")
	image := node.Image{Name: "node.test/nginx:it", StopSignal: "SIGQUIT"}
	if err := image.AddLinked(filepath.Dir(program), program); err != nil {
		t.Fatal(err)
	}
	return image
}

// PythonImage is Debian's Python with its libraries, under the name of the image that the Compose examples build on.
func PythonImage(t *testing.T) node.Image {
	t.Helper()
	interpreter, err := filepath.EvalSymlinks("/usr/bin/python3")
	if err != nil {
		t.Fatal(err)
	}
	image := node.Image{Name: "docker.io/library/python:3.15-slim"}
	if err := errors.Join(image.AddLinked("/bin", "/bin/sleep", "/bin/ls"), image.AddLinked("", interpreter),
		image.AddFolder("", "/usr/lib/"+filepath.Base(interpreter))); err != nil {
		t.Fatal(err)
	}

	image.Files["/python3"] = interpreter
	maps.DeleteFunc(image.Files, func(name, _ string) bool { return name == interpreter || filepath.Ext(name) == ".a" })
	return image
}
