// Package breadth times every command, console page and HTTP route on an installation of a usual size, and on one
// that is ten times as large. It finds the operations whose cost grows faster than their work.
package breadth

import (
	"context"
	"strings"
	"time"
)

// bound is the limit that a row must keep at the large size, besides that on its growth.
type bound int

const (
	// growthOnly is for an operation that has to read or write all records of a kind.
	growthOnly bound = iota
	// oneRecord limits the member's CPU time.
	oneRecord
	// fewChanges limits the CPU time of the member and the command together.
	fewChanges
	// oneDay limits the member's CPU time to a share of that of the row which searches the whole log.
	oneDay
)

const (
	oneRecordLimit  = 100 * time.Millisecond
	fewChangesLimit = time.Second
	// oneDayShare has room for more than the day, which is a tenth of the history. A search also reads the hour on
	// either side of its period, and has a fixed cost.
	oneDayShare = 0.25

	// growthLimit applies to ten times the data, and only to rows that take longer than growthFloor. Below that, one
	// garbage collection changes the ratio more than the operation does.
	growthLimit = 15
	growthFloor = 250 * time.Millisecond
)

// row is one operation. It is either a command or a call.
type row struct {
	name  string
	bound bound
	whole string // with oneDay: the name of the same search without a period

	// line is a command, with the program's name only if that is countersign-agent. It is split at spaces, and its
	// variables are then replaced by installation.variable.
	line  string
	codes []int // the exit codes that are expected; none: only 0

	call func(context.Context, *installation) error
	page string // of the console, if the call fetches one
}

// sequence is rows that depend on each other, such as a record's creation and its deletion. If one of them is asked
// for, all of them run. Sequences do not depend on each other.
type sequence []row

const agentProgram = "countersign-agent"

// command makes a row whose name is its line, unless row.as gives it another.
func command(b bound, line string) row { return row{name: line, bound: b, line: line} }

func one(line string) row { return command(oneRecord, line) }
func few(line string) row { return command(fewChanges, line) }
func all(line string) row { return command(growthOnly, line) }

// day limits a search to one day, which flags selects.
func (r row) day(flags string) row {
	day := command(oneDay, r.line+" "+flags)
	day.whole = r.name
	return day
}

func (r row) as(name string) row {
	r.name = name
	return r
}

func (r row) exits(codes ...int) row {
	r.codes = codes
	return r
}

// each makes a sequence of each row.
func each(rows ...row) []sequence {
	var out []sequence
	for _, r := range rows {
		out = append(out, sequence{r})
	}
	return out
}

// invocation returns the row's command with its program's name, or nothing for a call.
func (r row) invocation() string {
	if r.line == "" || strings.HasPrefix(r.line, agentProgram+" ") {
		return r.line
	}
	return "countersign " + r.line
}
