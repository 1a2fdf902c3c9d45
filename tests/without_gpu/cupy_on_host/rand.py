"""The normal numbers of cuRAND in float64, by NumPy. They depend only on the seed, but are not those of a GPU."""

import ctypes
import itertools

import numpy as np

CURAND_RNG_PSEUDO_DEFAULT, CURAND_RNG_PSEUDO_MTGP32, CURAND_RNG_PSEUDO_MT19937 = 100, 141, 142
_GENERATORS = {}  # by handle
_HANDLES = itertools.count(1)


def createGenerator(method):
    return next(_HANDLES)


def destroyGenerator(handle):
    _GENERATORS.pop(handle, None)


def setPseudoRandomGeneratorSeed(handle, seed):
    _GENERATORS[handle] = np.random.default_rng(seed)


def setGeneratorOffset(handle, offset):
    _GENERATORS[handle].bit_generator.advance(offset)


def generateNormalDouble(handle, address, length, mean, deviation):
    numbers = _GENERATORS[handle].normal(mean, deviation, length)
    ctypes.memmove(address, numbers.ctypes.data, numbers.nbytes)
