package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"regexp"

	"countersign.io/countersign/integration/bench/breadth"
)

// breadthPart is the section that times every operation. Its name is also its key for -only, and its subcommand.
const breadthPart = "breadth"

const breadthEntries = 1000

// breadthCommand runs that section alone, or some of its rows. It returns the exit code.
func (b *bench) breadthCommand(ctx context.Context, args []string) int {
	c := breadth.Config{}
	flags := flag.NewFlagSet("bench "+breadthPart, flag.ContinueOnError)
	flags.SetOutput(b.stderr)
	rows := flags.String("rows", "", "time only the rows whose name matches this `expression`")
	flags.IntVar(&c.Entries, "entries", breadthEntries, "the usual size; the large one is ten times that")
	flags.BoolVar(&c.Hold, "hold", false, "set up the large installation and keep it running, to profile a command")
	update := flags.Bool("update", false, "write the results into the manual")
	flags.StringVar(&b.bin, "bin", "", "the `directory` of programs that are built already")
	if err := flags.Parse(args); err != nil {
		return 2
	}

	var err error
	c.Rows, err = regexp.Compile(*rows)
	if err != nil || flags.NArg() > 0 || c.Entries < breadth.MinEntries || (*update && *rows != "") {
		fmt.Fprintf(b.stderr, "want -rows with a regular expression or -update, -entries from %d, and no arguments\n",
			breadth.MinEntries)
		return 2
	}

	defer func() { os.RemoveAll(b.dir) }()
	if err := b.prepare(ctx); err != nil {
		return exit(b.stderr, err)
	}
	return exit(b.stderr, b.measureBreadth(ctx, c, *update))
}

// measureBreadth prints every row. The page gets the most expensive ones, with the machine and its load.
func (b *bench) measureBreadth(ctx context.Context, c breadth.Config, update bool) error {
	c.Bin, c.Dir, c.Say = b.bin, b.dir, b.say
	report, err := breadth.Measure(ctx, c)
	if err != nil {
		return err
	}
	fmt.Fprintf(b.stdout, "\n%s", report.Table())
	if report.Failed() {
		return errors.New("at least one operation failed")
	}
	if !update {
		return nil
	}

	m := b.describe(ctx)
	text := fmt.Sprintf("%s\n%s\nLoad average at the end of the run (1, 5 and 15 minutes): %s. "+
		"One sig took %.0f us.\n",
		report.Summary(), m.measuredOn(), m.load, us(m.sign))
	return pagePart{pageFile, breadthPart, text}.write(b.root)
}
