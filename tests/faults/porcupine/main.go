// Command porcupine decides if the registers in a history are linearizable.
//
// It reads the history (../registers.py) from standard input, and prints a line for each register that is not
// linearizable.
package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"log"
	"math"
	"os"
	"time"

	"github.com/anishathalye/porcupine"
)

const timeout = time.Minute // for each register

type operation struct {
	Register string
	Client   int
	Write    *int   // the new value, unique; nil if the operation only reads
	Read     int    // the value before; 0 if nothing was written yet
	Outcome  string // "ok", "failed" (no effect) or "unknown"
	Began    int64  // nanoseconds of one monotonic clock
	Ended    int64
	line     string
}

var register = porcupine.Model{
	Init: func() any { return 0 },
	Step: func(state, input, _ any) (bool, any) {
		done := input.(operation)
		isPossible := done.Outcome != "ok" || done.Read == state.(int)
		if done.Write != nil {
			state = *done.Write
		}
		return isPossible, state
	},
}

func main() {
	log.SetFlags(0)
	registers := map[string][]operation{}
	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		done := operation{line: lines.Text()}
		if err := json.Unmarshal(lines.Bytes(), &done); err != nil {
			log.Fatal(err)
		}
		registers[done.Register] = append(registers[done.Register], done)
	}
	if err := lines.Err(); err != nil {
		log.Fatal(err)
	}
	wrong, judged := 0, 0
	for name, operations := range registers {
		history := selectJudged(operations)
		judged += len(history)
		result, info := porcupine.CheckOperationsVerbose(register, history, timeout)
		if result == porcupine.Ok {
			continue
		}
		wrong++
		if result == porcupine.Unknown {
			fmt.Printf("%s: not decided within %s\n", name, timeout)
		} else {
			fmt.Printf("%s: %s\n", name, explain(history, info))
		}
	}
	log.Printf("Porcupine: %d of %d registers are linearizable, %d transactions", len(registers)-wrong, len(registers), judged)
}

// selectJudged returns the operations that must fit together.
//
// A write whose outcome is unknown may take effect at any later time, or never. If no transaction has found its
// value, it is left out.
func selectJudged(operations []operation) []porcupine.Operation {
	isUncertain := map[int]bool{} // by value
	for _, done := range operations {
		if done.Write != nil && done.Outcome == "unknown" {
			isUncertain[*done.Write] = true
		}
	}
	for _, done := range operations {
		if done.Outcome == "ok" {
			delete(isUncertain, done.Read)
		}
	}
	var judged []porcupine.Operation
	for _, done := range operations {
		value, end := done.Read, done.Ended
		if done.Write != nil {
			value = *done.Write
		}
		if done.Outcome == "failed" || isUncertain[value] {
			continue
		}
		if done.Outcome == "unknown" {
			end = math.MaxInt64
		}
		judged = append(judged, porcupine.Operation{ClientId: done.Client, Input: done, Call: done.Began, Return: end})
	}
	return judged
}

// explain returns the first operation that does not fit, and the one before it.
func explain(history []porcupine.Operation, info porcupine.LinearizationInfo) string {
	var longest []int
	for _, order := range info.PartialLinearizations()[0] {
		if len(order) > len(longest) {
			longest = order
		}
	}
	isPlaced := map[int]bool{}
	before := "the beginning"
	for _, id := range longest {
		isPlaced[id] = true
		before = history[id].Input.(operation).line
	}
	var first *porcupine.Operation
	for id := range history {
		if !isPlaced[id] && (first == nil || history[id].Return < first.Return) {
			first = &history[id]
		}
	}
	return fmt.Sprintf("%s does not fit after %s", first.Input.(operation).line, before)
}
