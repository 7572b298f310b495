"""Paints tiles of a picture until none is left: `python3 painter.py SPACE`. rays.py starts one on each machine.

Scene, list of work and painted tiles are shared objects. A tile that is taken goes to the end of the list, and leaves it when it is painted.
So the tile of a painter that dies comes round again, and nobody has to notice the death.
"""

import math
import os
import random
import sys

from xtreemos import oss

TILE = 4
"""Pixels, each way."""
BOUNCES = 3

Vector = tuple[float, float, float]
Ball = tuple[Vector, float, Vector, float]
"""Centre, radius, colour, and how much of a mirror it is (0 to 1)."""


def plus(a: Vector, b: Vector, times: float = 1.0) -> Vector:
    return a[0] + b[0] * times, a[1] + b[1] * times, a[2] + b[2] * times


def dot(a: Vector, b: Vector) -> float:
    return a[0] * b[0] + a[1] * b[1] + a[2] * b[2]


def towards(start: Vector, end: Vector) -> Vector:
    return plus((0, 0, 0), plus(end, start, -1), 1 / math.dist(start, end))


def first_hit(balls: list[Ball], start: Vector, way: Vector) -> tuple[float, Ball] | None:
    """Return the first ball that a ray meets, after its distance."""
    hits = []
    for ball in balls:
        centre = plus(ball[0], start, -1)
        along = dot(centre, way)
        inside = ball[1] ** 2 - dot(centre, centre) + along**2
        if inside > 0 and (far := along - math.sqrt(inside)) > 1e-6:
            hits.append((far, ball))
    return min(hits, default=None)


def trace(balls: list[Ball], lamp: Vector, start: Vector, way: Vector, bounces: int = BOUNCES) -> Vector:
    """Return the colour that comes back along a ray. The first ball is the ground, and chequered."""
    hit = first_hit(balls, start, way)
    if hit is None:
        return plus((0.7, 0.8, 1.0), (-0.6, -0.5, -0.2), max(0.0, way[1]) ** 0.5)
    far, ball = hit
    centre, _, colour, mirror = ball
    point = plus(start, way, far)
    normal, to_lamp = towards(centre, point), towards(point, lamp)
    light = 0.12 if first_hit(balls, point, to_lamp) else 0.12 + max(0.0, dot(normal, to_lamp))
    if ball is balls[0] and (math.floor(point[0]) + math.floor(point[2])) % 2:
        light *= 0.25
    seen = plus((0, 0, 0), colour, light * (1 - mirror))
    if mirror and bounces:
        seen = plus(seen, trace(balls, lamp, point, plus(way, normal, -2 * dot(way, normal)), bounces - 1), mirror)
    return seen


def paint(scene: oss.Shared, tile: int) -> bytes:
    """Return red, green and blue of a tile's pixels, row by row. Every machine comes to the same bytes."""
    balls, lamp, rays, (width, height) = scene.balls, scene.lamp, scene.rays, scene.size
    top, left = (TILE * one for one in divmod(tile, width // TILE))
    dice, pixels = random.Random(tile).random, bytearray()
    for y in range(top, top + TILE):
        for x in range(left, left + TILE):
            total = (0.0, 0.0, 0.0)
            for _ in range(rays):  # each a little different: smooth edges, soft shadows
                way = towards((0, 0, 0), (x + dice() - width / 2, height * 0.4 - y - dice(), height * 1.3))
                total = plus(total, trace(balls, plus(lamp, (dice(), dice(), dice()), 3), (0, 1.5, 0), way), 1 / rays)
            pixels += bytes(round(255 * math.sqrt(min(1.0, one))) for one in total)
    return bytes(pixels)


@oss.atomic
def take(space: oss.Space) -> int | None:
    todo = space["work"].todo
    if not todo:
        return None
    todo.append(todo.pop(0))
    return todo[-1]


@oss.atomic
def hand_in(space: oss.Space, tile: int, pixels: bytes) -> None:
    if tile in space["work"].todo:
        space["work"].todo.remove(tile)
        space[f"tile {tile}"].pixels = pixels
        space[f"tile {tile}"].node = os.environ["XOS_NODE"]


if __name__ == "__main__":
    space = oss.space(sys.argv[1])
    while (tile := take(space)) is not None:
        hand_in(space, tile, paint(space["scene"], tile))
