package node

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/internal/task/retry"
)

// Output is the log of one run of a container. It stays readable after the pod is deleted.
type Output struct {
	file *os.File
	text strings.Builder
}

// Output opens the log of a pod's container, as it runs in p, once it has begun to write.
func (n *Node) Output(ctx context.Context, p *corev1.Pod, container string) (*Output, error) {
	n = n.hostOf(p)
	file := "0.log"
	for _, c := range p.Status.ContainerStatuses {
		if c.Name == container && c.State.Running != nil {
			file = fmt.Sprint(c.RestartCount, ".log")
		}
	}
	name := n.path(filepath.Join("podlogs", p.Namespace+"_"+p.Name+"_"+string(p.UID), container, file))
	var o *Output
	err := n.poll(ctx, "the log of "+p.Name, func() error {
		f, err := os.Open(name)
		if err == nil {
			o = &Output{file: f}
		}
		return err
	})
	return o, err
}

// Lines are the whole lines so far. The runtime puts before each the time, the stream and whether it is whole (F) or a
// part (P).
func (o *Output) Lines() ([]string, error) {
	if _, err := io.Copy(&o.text, o.file); err != nil {
		return nil, err
	}
	var out []string
	part := ""
	for line := range strings.Lines(o.text.String()) {
		line, ended := strings.CutSuffix(line, "\n") // a read can see the start of a write that is under way
		f := strings.SplitN(strings.TrimSuffix(line, "\r"), " ", 4)
		if !ended || len(f) < 4 {
			continue
		}
		if part += f[3]; f[2] == "F" {
			out, part = append(out, part), ""
		}
	}
	return out, nil
}

// Wait waits until the lines are as wanted; for as long as the context lasts, and two minutes at the most.
func (o *Output) Wait(ctx context.Context, what string, ok func(lines []string) bool) error {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	for {
		began := time.Now()
		lines, err := o.Lines()
		if err != nil || ok(lines) {
			return err
		}
		// Reading a long output takes a while, so the pause follows that time.
		if !retry.Sleep(ctx, min(20*time.Millisecond+10*time.Since(began), time.Second)) {
			return fmt.Errorf("waiting for %s: %w; so far:\n%s",
				what, ctx.Err(), strings.Join(lines[max(0, len(lines)-15):], "\n"))
		}
	}
}

// Close ends reading.
func (o *Output) Close() error { return o.file.Close() }
