// Command slowchanged runs the tests that CI leaves out, for the files that have changed since a commit. Those are the
// race detector on the changed packages, and the slow tests that areas.txt assigns to the files.
//
//	make slow-changed SINCE=origin/main
//	make slow-changed SINCE=HEAD~3 LIST=1
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"strings"

	"countersign.io/countersign/internal/text/shellword"
)

func main() {
	since := flag.String("since", "", "the commit to compare the working tree with")
	list := flag.Bool("list", false, "print the commands, but do not run them")
	flag.Parse()
	if err := run(*since, *list); err != nil {
		fmt.Fprintln(os.Stderr, "slow-changed:", err)
		os.Exit(1)
	}
}

func run(since string, list bool) error {
	if since == "" {
		return errors.New("no commit was given. For example, run: make slow-changed SINCE=origin/main")
	}
	changed, err := changedFiles(since)
	if err != nil {
		return err
	}
	commands, err := plan(os.DirFS("."), changed)
	if err != nil {
		return err
	}
	if len(commands) == 0 {
		fmt.Printf("No slow test belongs to the files that have changed since %s.\n", since)
	}
	var failed []error
	for _, command := range commands {
		var words []string
		for _, word := range command {
			words = append(words, shellword.Quote(word))
		}
		line := strings.Join(words, " ")
		fmt.Println(line)
		if list {
			continue
		}
		cmd := exec.Command(command[0], command[1:]...)
		cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
		if err := cmd.Run(); err != nil {
			failed = append(failed, fmt.Errorf("%s: %w", line, err))
		}
	}
	return errors.Join(failed...)
}

// changedFiles includes uncommitted and new files, and both names of a moved file.
func changedFiles(since string) ([]string, error) {
	var files []string
	for _, args := range [][]string{
		{"diff", "-z", "--name-only", "--no-renames", "--merge-base", "--end-of-options", since, "--"},
		{"ls-files", "-z", "--others", "--exclude-standard"},
	} {
		git := exec.Command("git", args...)
		git.Stderr = os.Stderr
		out, err := git.Output()
		if err != nil {
			return nil, fmt.Errorf("cannot list the files that have changed since %s: %w", since, err)
		}
		files = append(files, strings.FieldsFunc(string(out), func(r rune) bool { return r == 0 })...)
	}
	return files, nil
}
